# Creates the container `holder`, which is never started. Docker deletes no volume that it mounts.
: "${holder?}" "${volume?}"

image=overlayd-keep:empty
if docker container inspect -- "$holder" >/dev/null 2>&1; then exit; fi
docker volume inspect -- "$volume" >/dev/null || exit
docker image inspect $image >/dev/null 2>&1 || head -c 1024 /dev/zero | docker import - $image || exit
docker create --name "$holder" --pull never --network none \
    --mount "type=volume,source=$volume,target=/data,readonly" $image /none
