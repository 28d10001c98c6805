# Prints the starts and exits of Swarm's tasks among the events that Docker still has in memory.

now=$(date +%s.%N)
case $now in *.[0-9]*) ;; *) now=${now%.*}; esac
exec docker events --since 1 --until "$now" --filter label=com.docker.swarm.task.id \
    --filter event=start --filter event=die --format '{{json .}}'
