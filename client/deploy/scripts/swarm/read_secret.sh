# Prints a secret of a running task, as a tar archive in Base64.
#
# `docker cp` does not show a task's secrets, but it shows bind mounts. A container that is never
# started therefore mounts Docker's own copy. That needs neither root nor a program in the image.
: "${container?}" "${secret?}" "${image?}"

root=$(docker info --format '{{.DockerRootDir}}') || exit
reader=$(docker create --label io.overlayd.secret-reader --pull never --network none --entrypoint /none --mount \
    "type=bind,source=$root/containers/$container/mounts/secrets/$secret,target=/overlayd-secret,readonly" \
    -- "$image") || exit
trap 'docker rm --volumes "$reader" >/dev/null' EXIT
trap exit HUP INT PIPE TERM
docker cp "$reader:/overlayd-secret" - | base64
