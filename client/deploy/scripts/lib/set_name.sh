# `set_name ID NAME` renames a container. Docker refuses to give it the name that it has.

set_name() {
    error=$(docker rename -- "$1" "$2" 2>&1) ||
        [ "$(docker container inspect -f '{{.Name}}' "$1" 2>&1)" = "/$2" ] ||
        { echo "$error"; return 1; }
}
