# `await_networks NAME...` gives the agent a minute to create networks in Docker.

await_networks() {
    attempts=240
    until [ $# = 0 ] || error=$(docker network inspect -- "$@" 2>&1 >/dev/null); do
        if [ $((attempts -= 1)) = 0 ]; then echo "$error; see overlayd status there"; return 1; fi
        sleep 0.25
    done
}
