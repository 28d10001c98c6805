# Prints a line of JSON for the project directory, each volume and each network.
: "${directory?}"

if [ -d "$directory" ]; then echo '"Directory"'; fi
docker volume ls --format '{"Volume": {"name": {{json .Name}} }}' &&
docker network ls --format '{"Network": {"name": {{json .Name}}, "driver": {{json .Driver}} }}'
