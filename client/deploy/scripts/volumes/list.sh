# Prints a line of JSON for each volume, and for each container of any project.

docker volume ls --format '{"Volume": {"name": {{json .Name}}, "project": {{json (.Label "com.docker.compose.project")}} }}' &&
docker ps -a --no-trunc --format '{"Container": {"id": {{json .ID}}, "name": {{json .Names}}, "mounts": {{json .Mounts}}, "project": {{json (.Label "com.docker.compose.project")}}, "service": {{json (.Label "com.docker.compose.service")}} }}'
