# Replaces the content of a file with the input, if it has the SHA-256 `old`. The file keeps its
# inode, owner and mode, unless the user cannot write to it.
: "${path?}" "${size?}" "${old?}" "${new?}"

partial=$(mktemp -- "$path.XXXXXX" 2>/dev/null || mktemp) || exit
trap 'rm -f "$partial"' EXIT
cat >"$partial" && [ "$(wc -c <"$partial")" -eq "$size" ] && now=$(sha256sum <"$path") || exit
case ${now%% *} in
    "$new") exit 0 ;;
    "$old") ;;
    *) echo 'it has changed on this host meanwhile' >&2; exit 1 ;;
esac
if [ -w "$path" ]; then
    # Without truncation, the new content uses the blocks that the file already has.
    cat "$partial" 1<>"$path" && dd if=/dev/null of="$path" bs=1 seek="$size" 2>/dev/null
else
    chmod "$(stat -L -c %a -- "$path")" "$partial" && mv -f -- "$partial" "$path"
fi
