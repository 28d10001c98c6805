# Connects to Docker's API until the input closes. The client itself would go on waiting for a
# stalled pull.

pipes=$(make_pipe_directory) && mkfifo "$pipes/request" && exec 7<>"$pipes/request" 3<&0 || exit
rm -rf "$pipes"
docker system dial-stdio <&7 & job=$!
(cat <&3 >&7; kill -KILL $job) >/dev/null 2>&1 &
wait $job; status=$?
kill $! 2>/dev/null
exit $status
