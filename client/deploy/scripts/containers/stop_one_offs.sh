# Stops the containers of `service run`, whose guards then remove them. Unlike those of
# `docker compose run`, they have a version.
: "${project?}"

ids=$(docker ps -q -f "label=com.docker.compose.project=$project" \
    -f label=com.docker.compose.oneoff=True -f label=io.overlayd.version) || exit
for id in $ids; do
    docker stop -t 10 "$id" || [ -z "$(state "$id")" ] || exit
done
