# Writes the input to a file. The file appears only when it is complete, and `ln` never replaces
# one.
: "${path?}" "${size?}" "${mode?}" "${owner?}"

# Creates directories in which the other deploying users can seed too.
make_shared() {
    [ ! -d "$1" ] || return 0
    make_shared "${1%/*}" && (umask 002; mkdir -p -- "$1") && chgrp "$(stat -c %g "${1%/*}")" "$1"
}

make_base "$path"
if is_shared "$path"; then make_shared "${path%/*}" 2>/dev/null; fi
mkdir -p -- "$(dirname -- "$path")" && partial=$(mktemp -- "$path.XXXXXX") || exit
trap 'rm -f "$partial"' EXIT
cat >"$partial" && [ "$(wc -c <"$partial")" -eq "$size" ] && chmod "$mode" "$partial" || exit
chown "$owner" "$partial" 2>/dev/null
ln -T "$partial" "$path" || [ -e "$path" ]
