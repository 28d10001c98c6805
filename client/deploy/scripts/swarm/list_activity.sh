# Prints a line of JSON for each of Swarm's services and networks, and for each live container.
#
# The services come first, so that a task which starts meanwhile is not missed.
: "${with_services?}"

is_manager=false
[ "$with_services" = false ] || is_manager=$(docker info --format '{{.Swarm.ControlAvailable}}') || exit
if [ "$is_manager" = true ]; then
    timeout 20 docker service ls --format '{"Service": {"name": {{json .Name}}, "replicas": {{json .Replicas}} }}' ||
        echo '"UnknownServices"'
fi
docker network ls --filter driver=overlay --format '{"Network": {"name": {{json .Name}} }}' &&
docker ps --no-trunc --format '{"Container": {"name": {{json .Names}}, "task": {{json (.Label "com.docker.swarm.task.id")}}, "service": {{json (.Label "com.docker.swarm.service.name")}}, "mounts": {{json .Mounts}}, "networks": {{json .Networks}} }}'
