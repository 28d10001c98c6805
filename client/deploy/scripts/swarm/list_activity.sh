# Prints a line of JSON for each of Swarm's services and networks, and for each live container.
#
# The services come first, so that a task which starts meanwhile is not missed. Only a manager with a
# quorum lists them, and no other node can schedule a task.
: "${with_services?}"

if [ "$with_services" = true ]; then
    timeout 20 docker service ls --format '{"Service": {"name": {{json .Name}}, "replicas": {{json .Replicas}} }}' 2>/dev/null
fi
docker network ls --filter driver=overlay --format '{"Network": {"name": {{json .Name}} }}' &&
docker ps --no-trunc --format '{"Container": {"name": {{json .Names}}, "task": {{json (.Label "com.docker.swarm.task.id")}}, "service": {{json (.Label "com.docker.swarm.service.name")}}, "mounts": {{json .Mounts}}, "networks": {{json .Networks}} }}'
