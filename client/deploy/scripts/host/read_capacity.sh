# Prints a line of JSON for the engine, and one for each running container.

project='{{json (.Label "com.docker.compose.project")}}'
reservation='{{json (.Label "io.overlayd.reservation")}}'
docker info --format \
    '{"cpus": {{.NCPU}}, "memory_bytes": {{.MemTotal}}, "labels": {{json .Labels}} }' &&
    docker ps --format "{\"project\": $project, \"reservation\": $reservation }"
