# Writes the input to a file, which appears only when it is complete and on the disk.
: "${directory?}" "${digest?}" "${size?}"

umask 077
mkdir -p "$directory" && chmod 700 "$directory" && cd "$directory" || exit
partial=$digest.partial
cat >"$partial" && [ "$(wc -c <"$partial")" -eq "$size" ] && sync "$partial" &&
    mv -f "$partial" "$digest" && sync . && exit
rm -f "$partial"
exit 1
