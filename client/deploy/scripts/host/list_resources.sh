# Prints a line of JSON for the project directory, for tasks of Swarm, each volume and each network.
: "${directory?}" "${swarm_record?}"

if [ -d "$directory" ]; then echo '"Directory"'; fi
if [ -e "$swarm_record" ]; then echo '"SwarmTasks"'; fi
docker ps --latest --filter label=com.docker.swarm.task.id --format '"SwarmTasks"' &&
docker volume ls --format '{"Volume": {"name": {{json .Name}} }}' &&
docker network ls --format '{"Network": {"name": {{json .Name}}, "driver": {{json .Driver}} }}'
