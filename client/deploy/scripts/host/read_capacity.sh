# Prints a line of JSON for the engine, and one for each running container.

docker info --format '[{{.NCPU}},{{.MemTotal}},{{json .Labels}}]' &&
docker ps --format \
    '[{{json (.Label "com.docker.compose.project")}},{{json (.Label "io.overlayd.reservation")}}]'
