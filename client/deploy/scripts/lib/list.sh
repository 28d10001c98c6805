# `list PROJECT SERVICE [STATE [FORMAT]]` prints the containers that Compose counts. An empty
# service selects all. The default format is the ID.

list() {
    format=$4; [ -n "$format" ] || format='{{.ID}}'
    docker ps -a --no-trunc -f "label=com.docker.compose.project=$1" \
        -f "label=com.docker.compose.service${2:+=$2}" \
        -f label=com.docker.compose.oneoff=False -f label=com.docker.compose.config-hash \
        ${3:+-f "status=$3"} --format "$format"
}
