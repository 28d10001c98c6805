# Prints a line for the project directory, each volume and each network.
: "${directory?}"

if [ -d "$directory" ]; then echo directory; fi
docker volume ls --format 'volume {{.Name}}' &&
docker network ls --format 'network {{.Driver}} {{.Name}}'
