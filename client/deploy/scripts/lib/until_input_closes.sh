# Follows a script that has started one background job. Waits for the job, and terminates it when
# the input closes.

job=$!
exec 3<&0
(read -r _ <&3; kill $job) >/dev/null 2>&1 &
wait $job; status=$?
kill $! 2>/dev/null
exit $status
