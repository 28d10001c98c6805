# Prints a container's TCP listeners.
#
# The tables of a process are world-readable, so the image needs no program. The cgroup proves that
# the process is the container's, because this shell may be in another PID namespace. Otherwise, as
# with `hidepid`, the image's own `cat` is tried.
: "${id?}"

pid=$(docker container inspect -f '{{.State.Pid}}' "$id") || exit
if grep -qs "$id" "/proc/$pid/cgroup"; then cat "/proc/$pid/net/tcp" "/proc/$pid/net/tcp6"
else docker exec "$id" cat /proc/net/tcp /proc/net/tcp6
fi 2>/dev/null | awk '$1 == "sl" { print "table" } $4 == "0A" { print $2 }'
