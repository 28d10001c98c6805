# Removes the tags in the arguments. `docker rmi` deletes an image with its last tag, so the tags
# are first moved to an empty image.

empty=$(head -c 1024 /dev/zero | docker import -) || exit
status=0
for tag; do docker tag -- "$empty" "$tag" || status=1; done
docker rmi -f -- "$empty" >/dev/null && exit $status
