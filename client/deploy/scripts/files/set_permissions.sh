# Sets the owner and the mode of each path of the input. An input that was cut off could end with
# the name of a parent directory, so its size is checked first.
: "${directory?}" "${size?}" "${mode?}" "${owner?}"

cd -- "$directory" && paths=$(mktemp -p /dev/shm 2>/dev/null || mktemp) || exit
trap 'rm -f "$paths"' EXIT
cat >"$paths" && [ "$(wc -c <"$paths")" -eq "$size" ] || exit
xargs -0 chown -h -- "$owner" <"$paths" && xargs -0 chmod -- "$mode" <"$paths"
