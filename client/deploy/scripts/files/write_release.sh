# Writes the input to a file, which appears only when it is complete and on the disk.
#
# The input overwrites a reserved file in place, so that a service can be scaled down on a full
# disk. The offset of the descriptor is then the size of the input, and `dd` truncates the rest.
: "${directory?}" "${digest?}" "${size?}"

umask 077
mkdir -p "$directory" && chmod 700 "$directory" && cd "$directory" || exit
partial=$digest.partial
reserve=../../.reserve
mv -f "$reserve" "$partial" 2>/dev/null
{ cat >&3 && grep -qx "pos:.$size" /proc/self/fdinfo/3; } 3<>"$partial" &&
    dd if=/dev/null of="$partial" bs=1 seek="$size" 2>/dev/null && sync "$partial" &&
    mv -f "$partial" "$digest" && sync .
status=$?
{ head -c 1048576 /dev/zero >"$partial"; mv -f "$partial" "$reserve" || rm -f "$partial"; } 2>/dev/null
exit $status
