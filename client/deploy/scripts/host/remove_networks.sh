# Removes the project's unused networks, except those that the agent manages.
: "${project?}"

all=$(docker network ls -f "label=com.docker.compose.project=$project" \
    --format '{{.ID}} {{.Driver}}') || exit
echo "$all" | while read -r id driver; do
    case $driver in ''|overlayd) ;; *) docker network rm "$id" || true; esac
done
