# Starts the container `helper`, with each volume of "$@" below /data.
#
# Its image is empty, and it runs the host's programs. It therefore needs no registry and no sudo,
# and an archive can write only to the volumes. SYS_ADMIN is for the `trusted` extended attributes.
# /space is on the file system of the volumes. The container exits after an idle hour.
: "${helper?}" "${is_read_only?}" "${helper_label?}" "${helper_image?}"

for volume; do
    shift
    docker volume inspect -- "$volume" >/dev/null || exit
    set -- "$@" --mount "type=volume,source=$volume,target=/data/$volume,readonly=$is_read_only"
done
for path in /bin /lib /lib64 /usr /nix /run/current-system /etc/alternatives /etc/ld.so.cache; do
    [ ! -e "$path" ] || set -- "$@" --mount "type=bind,source=$path,target=$path,readonly"
done
head -c 1024 /dev/zero | docker import - "$helper_image" >/dev/null || exit

run_helper() {
    # shellcheck disable=SC2016 # the inner shell expands it
    docker run --detach --rm --name "$helper" --label "$helper_label" --pull never --network none \
        --read-only --log-driver none --cap-add SYS_ADMIN --security-opt label=disable \
        --env PATH=/usr/local/bin:/usr/bin:/bin:/run/current-system/sw/bin \
        --tmpfs /tmp --tmpfs /data --volume /space --workdir /data "$@" "$helper_image" sh -c '
        trap exit TERM
        idle=0
        while [ $((idle += 1)) -le 1800 ] && sleep 2; do
            set -- /proc/[0-9]*
            [ $# = 1 ] || idle=0
        done' >/dev/null
}

# The binary may have any prefix, so it is mounted as /overlayd. rsync copies alone if it is older
# than 0.6.0, or if Docker cannot see its path.
if binary=$(overlayd patch-blocks locate 2>/dev/null); then
    run_helper --mount "type=bind,source=$binary,target=/overlayd,readonly" "$@" 2>/dev/null && exit
    docker rm -f --volumes "$helper" >/dev/null 2>&1
fi
run_helper "$@"
