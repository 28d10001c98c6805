# Prints `st_mode` in hex, the user and the group of each path of the input, or only `missing` if
# one does not exist. Any other output means that they cannot be inspected.
: "${directory?}"

if missing "$directory"; then
    echo missing
    exit
fi
command -v stat >/dev/null && command -v xargs >/dev/null && cd -- "$directory" || exit 0
listing=$(LC_ALL=C xargs -0 stat -c '%f %u %g' -- 2>&1)
case $listing in
    *'No such file'* | *'Not a directory'*) echo missing ;;
    # Only root corrects the files that another user has copied.
    *) [ "$(id -u)" != 0 ] && [ "$(id -u)" != "$(stat -c %u .)" ] || printf '%s\n' "$listing" ;;
esac
