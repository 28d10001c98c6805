# Prints the images of the containers in the arguments. The label stands in for a release tag.

name='{{or (index .Config.Labels "io.overlayd.image") .Config.Image}}'
docker container inspect -f "{{.Created}} {{.Image}} $name" "$@" || docker version >/dev/null
