# Replaces the content of a file with the input, if it has the SHA-256 `old`. The file keeps its
# inode, owner and mode.
: "${path?}" "${size?}" "${old?}" "${new?}"

partial=$(mktemp -- "$path.XXXXXX" 2>/dev/null || mktemp) || exit
trap 'rm -f "$partial"' EXIT
cat >"$partial" && [ "$(wc -c <"$partial")" -eq "$size" ] || exit
# shellcheck disable=SC2016 # the inner shell expands it
now=$(with_access -r "$path" sh -c 'sha256sum <"$1"' sh </dev/null) || exit
case ${now%% *} in
    "$new") exit 0 ;;
    "$old") ;;
    *) echo 'it has changed on this host meanwhile' >&2; exit 1 ;;
esac
# Without truncation, the new content uses the blocks that the file already has.
# shellcheck disable=SC2016 # the inner shell expands them
with_access -w "$path" sh -c 'cat 1<>"$2" && dd if=/dev/null of="$2" bs=1 seek="$1" 2>/dev/null' \
    sh "$size" <"$partial"
