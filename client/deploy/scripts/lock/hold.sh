# Takes a lock. If `is_first`, it removes the earlier markers that the user owns.
#
# If the lock is taken, it prints `taken`, with the holder's marker and its time, and exits.
# Otherwise it prints `seen MARKER` for each marker. It then prints `busy` or `locked`, and again
# for each line of input. It exits when no line arrives for `lease_seconds`.
#
# The parent directory is world-writable, so nothing is created below the directories, and `mkdir`
# follows no symbolic link. BusyBox's `flock` has no timeout.
: "${prefix?}" "${marker?}" "${lease_seconds?}" "${is_first?}"

marker_of() { printf '%s\n' "${1#*/"${prefix##*/}".by.}"; }

create() {
    for directory in "$1.lock" "$1.busy"; do
        error=$(mkdir "$directory" 2>&1)
        if [ -L "$directory" ]; then echo "$directory is a symbolic link" >&2; exit 1; fi
        if [ ! -d "$directory" ]; then echo "$error" >&2; return 1; fi
    done
}

umask 022
own=$prefix
other=$(in_memory "$prefix")
if ! create "$own"; then
    own=$other
    other=$prefix
    create "$own" || exit
fi
exec 9<"$own.lock/." 8<"$own.busy/."
# The other place is checked second, so at least one of two commands sees the other.
flock -n 9 && is_free "$other.lock"
is_taken=$?
for found in "$own".by.* "$other".by.*; do
    if [ -d "$found" ] && ! flock -n -s "$found/." true; then
        echo "taken $(marker_of "$found") $(date -u -r "$found" '+%F %T UTC')"; exit
    fi
done
if [ $is_taken != 0 ]; then echo taken; exit; fi
held=$own.by.$marker
mkdir "$held" || { held=$other.by.$marker; mkdir "$held"; } || exit
exec 7<"$held/." && flock 7 || exit
for found in "$own".by.* "$other".by.*; do
    if [ "$is_first" = true ] && [ "$found" != "$held" ]; then rmdir "$found" 2>/dev/null; fi
    [ ! -d "$found" ] || echo "seen $(marker_of "$found")"
done
state=busy
while
    if [ $state = busy ] && flock -n 8 && is_free "$other.busy"; then flock -s 8; state=locked; fi
    echo $state
    timeout "$lease_seconds" sh -c 'read -r line' 7<&- 8<&- 9<&-
do :; done
