# Removes a delivered image, unless it has come into use.
: "${records?}" "${image?}"

tags=$(docker image inspect -f '{{range .RepoTags}}{{.}} {{end}}' -- "$image") ||
    { docker version >/dev/null; exit; }
for tag in $tags; do
    case $tag in *@*) continue; esac
    grep -qxF -e "$tag" "$records/$image" || { echo 'it is in use'; exit 1; }
done
users=$(docker ps -aq -f "ancestor=$image") || exit
[ -z "$users" ] || { echo 'it is in use'; exit 1; }
docker rmi --force --no-prune -- "$image"
