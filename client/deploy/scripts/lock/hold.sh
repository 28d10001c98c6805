# Takes a lock. If `is_first`, it removes the earlier markers that the user owns.
#
# If the lock is taken, it prints `taken`, with the holder's marker and its time, and exits.
# Otherwise it prints `seen MARKER` for each marker. It then prints `busy` or `locked`, and again
# for each line of input. It exits when no line arrives for `lease_seconds`.
#
# The parent directory is world-writable, so nothing is created below the directories, and `mkdir`
# follows no symbolic link. BusyBox's `flock` has no timeout.
: "${prefix?}" "${marker?}" "${lease_seconds?}" "${is_first?}"

umask 022
for directory in "$prefix.lock" "$prefix.busy"; do
    error=$(mkdir "$directory" 2>&1)
    if [ -L "$directory" ]; then echo "$directory is a symbolic link" >&2; exit 1; fi
    if [ ! -d "$directory" ]; then echo "$error" >&2; exit 1; fi
done
exec 9<"$prefix.lock/." 8<"$prefix.busy/."
if ! flock -n 9; then
    for found in "$prefix".by.*; do
        if [ -d "$found" ] && ! flock -n -s "$found/." true; then
            echo "taken ${found#"$prefix".by.} $(date -u -r "$found" '+%F %T UTC')"; exit
        fi
    done
    echo taken; exit
fi
mkdir "$prefix.by.$marker" && exec 7<"$prefix.by.$marker/." && flock 7 || exit
for found in "$prefix".by.*; do
    if [ "$is_first" = true ] && [ "$found" != "$prefix.by.$marker" ] && rmdir "$found" 2>/dev/null
    then continue; fi
    echo "seen ${found#"$prefix".by.}"
done
state=busy
while
    if [ $state = busy ] && flock -n 8; then flock -s 8; state=locked; fi
    echo $state
    timeout "$lease_seconds" sh -c 'read -r line' 7<&- 8<&- 9<&-
do :; done
