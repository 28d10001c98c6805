# shellcheck shell=bash
# Sourced by the scripts beside it. Creates the hosts h1 and h2, which run `$binary`.
: "${binary:?}"

# Private namespaces: every process, mount and link is removed when the script exits.
if [ $$ -ne 1 ]; then exec unshare --mount --net --pid --fork --kill-child --mount-proc "$0" "$@"; fi
mount -t tmpfs ovt-data /run
mount --make-shared /run
# To a test, the data is always from an earlier boot.
cat /proc/sys/kernel/random/uuid >/run/boot_id
mount --bind /run/boot_id /proc/sys/kernel/random/boot_id
export PATH=/usr/sbin:/usr/bin:/sbin:/bin HOME=/run/ovt
mkdir "$HOME"
cd "$HOME" || exit

on() { nsenter "--net=/run/netns/ovt-$1" env "OVERLAYD_SOCKET=$HOME/$1/run/api.sock" "${@:2}"; }
overlayd() { on "$1" "$binary" "${@:2}"; }
retry() {
    for _ in $(seq 300); do
        if "$@" >/dev/null 2>&1; then return; fi
        sleep 0.2
    done
    "$@"
}
# The path is relative to the agent's working directory, so a test can provide it anywhere.
new_netns() {
    ip netns add "ovt-$1"
    ln -s "/run/netns/ovt-$1" "$1.netns"
    echo "/proc/self/cwd/$1.netns"
}
docker() { command docker --host unix:///run/docker.sock "$@"; }
configure_docker() {
    echo 'docker: {plugin_socket: /run/docker/plugins/overlayd.sock, socket: /run/docker.sock}' >>h1.yaml
    mkdir -p /run/docker/plugins
}
# Starts Docker on h1, with an image that can run /bin/sleep.
start_docker() {
    echo '{}' >daemon.json
    on h1 dockerd --config-file daemon.json --data-root "$HOME/docker" --storage-driver vfs >dockerd.log 2>&1 &
    retry docker version
    { echo /bin/sleep; ldd /bin/sleep | grep -o '/[^ ]*'; } | tar -chP -T - | docker import - image
}
agents=()
start_agents() {
    for host in h1 h2; do
        nsenter "--net=/run/netns/ovt-$host" "$binary" agent --name "$host" --config "$host.yaml" \
            --data-dir "$HOME/$host/data" --run-dir "$HOME/$host/run" --log-level warn &
        agents+=($!)
        retry overlayd "$host" status
    done
}
# Usage: save ARCHIVE PATH... Stops the agents. The endpoints keep running, as they do during an upgrade.
# It omits the reserved disk space, and the saved images, which consist of this machine's programs.
save() {
    kill "${agents[@]}"
    wait "${agents[@]}"
    tar --create --xz --sparse --sort=name --owner=0 --group=0 --numeric-owner --file "$1" \
        --exclude reserve --exclude '.reserve-*' --exclude '*/containers/*.tar' "${@:2}"
}

ip link add br0 up type bridge
ip address add 192.0.2.254/24 dev br0
for number in 1 2; do
    host=h$number
    ip netns add "ovt-$host"
    ip link add "$host" up master br0 type veth peer name eth0 netns "ovt-$host"
    on "$host" ip link set lo up
    on "$host" ip link set eth0 up
    on "$host" ip address add "192.0.2.$number/24" dev eth0
    on "$host" ip route add default via 192.0.2.254
    echo 'dns: {upstreams: [192.0.2.254]}' >"$host.yaml"
done
