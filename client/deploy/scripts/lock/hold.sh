# Takes a lock. If `is_first`, it removes the earlier markers that the user owns.
#
# If the lock is taken, it prints `taken`, with the holder's marker and its time, and exits.
# Otherwise it prints `seen MARKER` for each marker. It then prints `busy` or `locked`, and again
# for each line of input. It exits when no line arrives for `lease_seconds`.
#
# The parent directory is world-writable, so nothing is created below the directories, and `mkdir`
# follows no symbolic link. BusyBox's `flock` has no timeout.
: "${prefix?}" "${marker?}" "${lease_seconds?}" "${is_first?}"

report_holder() {
    for found in "$own".by.* "$other".by.*; do
        if [ -d "$found" ] && ! flock -n -s "$found/." true; then
            echo "taken $(marker_of "$found") $(date -u -r "$found" '+%F %T UTC')"; return
        fi
    done
    echo taken
}

marker_of() { printf '%s\n' "${1#*/"${prefix##*/}".by.}"; }

# `take OWN OTHER` fails if it cannot create a directory. It checks the other place after it has
# locked its own, so at least one of two commands sees the other.
take() {
    own=$1
    other=$2
    for directory in "$own.lock" "$own.busy"; do
        error=$(mkdir "$directory" 2>&1)
        if [ -L "$directory" ]; then echo "$directory is a symbolic link" >&2; exit 1; fi
        if [ ! -d "$directory" ]; then echo "$error" >&2; return 1; fi
    done
    exec 9<"$own.lock/." 8<"$own.busy/."
    if ! flock -n 9 || ! is_free "$other.lock"; then report_holder; exit; fi
    mkdir "$own.by.$marker"
}

umask 022
fallback=$(in_memory "$prefix")
take "$prefix" "$fallback" || take "$fallback" "$prefix" || exit
exec 7<"$own.by.$marker/." && flock 7 || exit
for found in "$own".by.* "$other".by.*; do
    if [ "$is_first" = true ] && [ "$found" != "$own.by.$marker" ]; then rmdir "$found" 2>/dev/null; fi
    [ ! -d "$found" ] || echo "seen $(marker_of "$found")"
done
state=busy
while
    if [ $state = busy ] && flock -n 8 && is_free "$other.busy"; then flock -s 8; state=locked; fi
    echo $state
    timeout "$lease_seconds" sh -c 'read -r line' 7<&- 8<&- 9<&-
do :; done
