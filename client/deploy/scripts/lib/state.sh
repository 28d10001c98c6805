# `state ID` prints Docker's state of a container, or nothing if it is gone.

state() { docker ps -a -f "id=$1" --format '{{.State}}'; }
