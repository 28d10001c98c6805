# Writes the input to a file. The file appears only when it is complete, and `ln` never replaces
# one.
: "${path?}" "${size?}" "${mode?}" "${owner?}"

mkdir -p -- "$(dirname -- "$path")" && partial=$(mktemp -- "$path.XXXXXX") || exit
trap 'rm -f "$partial"' EXIT
cat >"$partial" && [ "$(wc -c <"$partial")" -eq "$size" ] && chmod "$mode" "$partial" || exit
chown "$owner" "$partial" 2>/dev/null
ln -T "$partial" "$path" || [ -e "$path" ]
