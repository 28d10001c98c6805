# Writes the input to a file, which appears only when it is complete and on the disk.
#
# The input overwrites a reserved file in place, so that a service can be scaled down on a full
# disk. The offset of the descriptor is then the size of the input, and `dd` truncates the rest.
: "${directory?}" "${digest?}" "${size?}"

private "$directory"
mkdir -p "$directory" && cd "$directory" || exit
is_shared "$directory" || chmod 700 . || exit
partial=$digest.partial
for reserve in ../../.reserve-?; do
    if mv -f "$reserve" "$partial" 2>/dev/null; then break; fi
done
{ cat >&3 && grep -qx "pos:.$size" /proc/self/fdinfo/3; } 3<>"$partial" &&
    dd if=/dev/null of="$partial" bs=1 seek="$size" 2>/dev/null && sync "$partial" &&
    mv -f "$partial" "$digest" && sync .
status=$?
for number in 1 2 3 4 5 6; do
    reserve=../../.reserve-$number
    [ -e "$reserve" ] || { head -c 524288 /dev/zero >"$partial" && mv -f "$partial" "$reserve"; } ||
        break
done 2>/dev/null
rm -f "$partial"
exit $status
