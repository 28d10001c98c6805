# Fails with the blocking problems of `overlayd doctor`.

report=$(overlayd doctor) && exit
printf '%s\n' "$report" | awk '/^[^ ]/ { is_bad = /^BAD/ } is_bad' >&2
exit 1
