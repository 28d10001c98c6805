# Writes the input to a file. The file appears only when it is complete, and `ln` never replaces
# one. With an empty `owner`, it stays the user's.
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
[ -z "$owner" ] || chown "$owner" "$partial" 2>/dev/null
refused=$?
ln -T "$partial" "$path" || { [ -e "$path" ]; exit; }
[ "$refused" != 0 ] || exit 0
as_container_root "${partial%/*}" chown -h -- "$owner" "./${partial##*/}" </dev/null 2>/dev/null || true
