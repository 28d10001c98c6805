# Loads an archive. The input closes before Docker has unpacked it, so the script terminates the job
# when its output closes.

exec 3<&0
docker load -q <&3 & job=$!
(trap '' PIPE; while sleep 1 >/dev/null && echo; do :; done; kill $job) 2>/dev/null 3<&- &
wait $job; status=$?
kill $! 2>/dev/null
exit $status
