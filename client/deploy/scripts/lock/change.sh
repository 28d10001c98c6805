# Runs the script `operation` while `marker` holds the lock.
#
# The output is buffered, because writing to a command that was killed would end the change halfway.
# The input closes when the lock is released, because sshd may not notice a dead client for many
# minutes. At the time limit, the process group is terminated.
: "${prefix?}" "${marker?}" "${limit_seconds?}" "${operation?}"

change_busy=$prefix.busy
[ -d "$change_busy" ] || change_busy=$(in_memory "$change_busy")
exec 8<"$change_busy/."; flock -s 8
change_marker=$prefix.by.$marker/.
[ -d "$change_marker" ] || change_marker=$(in_memory "$prefix").by.$marker/.
if [ ! -d "$change_marker" ] || flock -n -s "$change_marker" true; then
    echo 'the lock is not held' >&2; exit 1
fi
change() { eval "$operation"; }
change_input() {
    exec 3<&0 8<&-
    cat <&3 & reader=$!
    # shellcheck disable=SC2016 # the inner shell expands it
    flock -s "$change_marker" sh -c 'kill "$0"' $reader >/dev/null &
    wait $reader; kill $!
}
trap 'echo "the command was terminated; its limit is $limit_seconds s" >&2; exit 1' TERM
output=$({ change_input 2>/dev/null | change "$@" 2>&1; echo " $?"; } |
    { timeout "$limit_seconds" cat 8<&- || kill -TERM -$$; })
status=${output##* }
[ "$status" = 0 ] || { printf '%s\n' "${output% *}" >&2; exit "$status"; }
