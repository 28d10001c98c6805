# Creates a container through Docker's API. The arguments are the networks to wait for.
#
# Docker cancels a request when its connection is half closed, so the client reads from a FIFO that
# stays open.
: "${name?}" "${stale?}" "${volumes?}"

# shellcheck disable=SC2086 # one argument for each volume
[ -z "$volumes" ] || docker volume inspect -- $volumes >/dev/null || exit
await_networks "$@" || exit
docker rm -f -- "$name" ${stale:+"$stale"} >/dev/null 2>&1
pipes=$(make_pipe_directory) || exit
trap 'rm -rf "$pipes"' EXIT
while read -r path body; do
    rm -f "$pipes/request"; mkfifo "$pipes/request" || exit
    exec 7<>"$pipes/request"
    printf 'POST %s HTTP/1.0\r\nHost: docker\r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n%s' \
        "$path" $(($(printf %s "$body" | wc -c))) "$body" >&7 2>/dev/null &
    answer=$(docker system dial-stdio <&7)
    kill $! 2>/dev/null
    case $answer in HTTP/1.?\ 2*) ;; *) printf '%s\n' "$answer" | tail -n 1; exit 1; esac
done
