# Stops a container, unless it is gone or has exited.
: "${id?}"

docker stop "$id" && exit
now=$(state "$id") || exit
case $now in ''|exited|dead|removing) ;; *) exit 1; esac
