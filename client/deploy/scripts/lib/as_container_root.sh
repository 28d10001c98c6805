# `as_container_root DIRECTORY COMMAND...` runs a command of the host as root, in a container that
# can write only to that directory. Its image is empty, so it needs no registry and no sudo.

as_container_root() {
    # Docker parses the mount as CSV, and the directory may contain commas and quotes.
    mount=type=bind,\"source=$(printf %s "$1" | sed 's/"/""/g')\",target=/files; shift
    image=$(head -c 1024 /dev/zero | docker import -) || return
    set -- "$image" "$@"
    for path in /bin /lib /lib64 /usr /nix /run/current-system /etc/alternatives /etc/ld.so.cache; do
        [ ! -e "$path" ] || set -- --mount "type=bind,source=$path,target=$path,readonly" "$@"
    done
    docker run --interactive --rm --pull never --network none --read-only --log-driver none \
        --security-opt label=disable --userns host --mount "$mount" --workdir /files \
        --env PATH=/usr/local/bin:/usr/bin:/bin:/run/current-system/sw/bin "$@"
    status=$?
    docker rmi "$image" >/dev/null 2>&1
    return "$status"
}
