# Sets the owner and the mode of each path of the input. An input that was cut off could end with
# the name of a parent directory, so its size is checked first.
: "${directory?}" "${size?}" "${mode?}" "${owner?}"

cd -- "$directory" && paths=$(mktemp -p /dev/shm 2>/dev/null || mktemp) || exit
trap 'rm -f "$paths"' EXIT
cat >"$paths" && [ "$(wc -c <"$paths")" -eq "$size" ] || exit
# shellcheck disable=SC2016 # the inner shell expands them
set -- xargs -0 sh -c 'owner=$1 mode=$2; shift 2
    chown -h -- "$owner" "$@" && chmod -- "$mode" "$@"' sh "$owner" "$mode"
[ "$(id -u)" = 0 ] || set -- as_container_root "$directory" "$@"
"$@" <"$paths"
