# Prints the paths that `image` declares as volumes, one on each line. A container shows them even if
# Docker does not describe its image. That container never starts.
: "${image?}"

id=''
trap '[ -z "$id" ] || docker rm --volumes "$id" >/dev/null 2>&1' EXIT
trap 'exit 1' HUP INT PIPE TERM
id=$(docker create --pull never --network none --entrypoint /none -- "$image") || exit
docker container inspect --format '{{range .Mounts}}{{println .Destination}}{{end}}' "$id"
