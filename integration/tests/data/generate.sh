#!/bin/bash
# Records the data directories of a two-host cluster that a released binary created.
# Usage, as root: integration/tests/data/generate.sh COMMIT BINARY
# Writes COMMIT.tar.xz (the directories) and COMMIT.json (the cluster as that binary listed it) beside this script.
# From protocol level 5, it also writes COMMIT.release (a saved release), and COMPOSE must be the absolute path of Docker Compose.
# From level 6, it also writes COMMIT.store (the secrets and configs) and COMMIT.backup (h1's backup, with releases).
# The keys in the archive belong to this throwaway cluster only. After a release, record it once; never regenerate data to make a test pass.
set -euo pipefail
if [ $# -ne 2 ]; then
    echo "usage: $0 COMMIT BINARY" >&2
    exit 2
fi
commit=$1
binary=$(realpath "$2")
output=$(dirname "$(realpath "$0")")/$commit

# shellcheck source=/dev/null
. "$(dirname "$output")/hosts.sh"
is_up() { overlayd h1 endpoint ls --json | jq -e --arg name "$1" 'any(.name == $name and .state == "up")'; }

configure_docker
start_agents

overlayd h1 init --name released --json >init.json
overlayd h2 join 192.0.2.1 --token "$(jq -r .worker_token init.json)"
overlayd h1 token create --role manager --uses 5 --ttl 7d >/dev/null
overlayd h1 token revoke "$(jq -r .manager_token init.json)"
overlayd h1 network create app --subnet 10.1.0.0/24 --subnet fd00:1::/64 --label tier=front
overlayd h2 network create internal --internal --ipv6 false --mtu 1400
cat >shop.yaml <<'YAML'
name: shop
services:
  web:
    networks: [app]
    ports: ["8080:80"]
  db:
    networks: [back]
    deploy: {replicas: 1, endpoint_mode: dnsrr}
    x-overlayd: {healthcheck: {tcp: 5432}}
networks:
  app: {external: true}
  back: {}
YAML
overlayd h1 apply -f shop.yaml

run_flags=()
if [ "$commit" = c01ca53 ]; then
    # Later releases refuse these, and this one has no cluster settings.
    overlayd h1 network create host
    echo '{name: blog, services: {cms: {networks: [app]}}, networks: {app: {external: true}}}' >blog.yaml
    overlayd h2 apply -f blog.yaml
    overlayd h2 attach --network app --name api.example --netns "$(new_netns dotted)"
else
    overlayd h1 network create secret --encrypted
    overlayd h1 attach --network secret --name vault --netns "$(new_netns vault)"
    overlayd h2 attach --network secret --name reader --netns "$(new_netns reader)"
    overlayd h1 policy allow --network secret reader vault:80
    overlayd h1 cluster set workers-may=networks=3,services
    overlayd h1 cluster set encrypted=true
    run_flags=(--dns 192.0.2.53)
fi

# One endpoint of each kind: attach, CNI, run and Docker.
overlayd h1 attach --network app --name web1 --alias www --label version=1 --ip 10.1.0.10 \
    --service shop_web --publish 8081:80 --netns "$(new_netns web1)"
ln -s "$binary" overlayd-cni
echo '{"cniVersion": "1.1.0", "name": "app", "type": "overlayd-cni", "network": "app"}' |
    on h2 CNI_COMMAND=ADD CNI_CONTAINERID=client CNI_IFNAME=net0 "CNI_PATH=$HOME" \
        "CNI_NETNS=$(new_netns client)" ./overlayd-cni
overlayd h1 run --network internal --name job "${run_flags[@]}" -- sleep infinity &
retry is_up job

start_docker
retry docker network inspect app
docker run --detach --network app --name container --publish 127.0.0.1:5353:53/udp image /bin/sleep infinity
retry is_up container

level=$(overlayd h1 status --json | jq '.cluster.level // 0')
if [ "$level" -ge 4 ]; then
    cat >lists.yaml <<'YAML'
name: lists
services:
  worker:
    networks: [site]
    ports: ["8082:80"]
    x-overlayd: {allow_to: ["api.example.com:443", "192.0.2.0/24:53/udp"], sources: [192.0.2.0/25]}
networks:
  site: {x-overlayd: {discovery: true, discovery_labels: [caddy]}}
YAML
    overlayd h1 apply -f lists.yaml
    overlayd h1 policy allow-to --network app web1 198.51.100.0/24:80 '*.example.org:443'
    overlayd h1 policy sources --network app web1:8081 192.0.2.254
    overlayd h1 network update app --discovery --discovery-labels version
    overlayd h1 node update h2 --label-add disk=ssd
fi

if [ "$level" -ge 5 ]; then
    install -D "$COMPOSE" .docker/cli-plugins/docker-compose
    echo example >password
    cat >stack.yml <<'YAML'
version: "3.9"
x-idle: &idle {image: image, command: [/bin/sleep, infinity], stop_signal: SIGKILL}
services:
  front: {<<: *idle, environment: {TASK: "{{.Task.Name}}"}, deploy: {replicas: 2}, x-overlayd: {failover: true}}
  store: {<<: *idle, volumes: ["data:/data"], secrets: [password]}
  migrate: {<<: *idle, command: [/bin/sleep, "0"], deploy: {mode: replicated-job}}
volumes: {data: {}}
secrets: {password: {file: password}}
YAML
    overlayd h1 stack deploy --resolve-image never --skip-host h2 -c stack.yml deployed
    install -m 644 "$(find . -path '*/h1/deployed/releases/[!.]*' -print -quit)" "$output.release"
fi

if [ "$level" -ge 6 ]; then
    echo example | overlayd h1 secret create --label tier=db password -
    echo 'listen 80' | overlayd h1 config create site -
    install -m 644 "$(find . -path '*/h1/.store/releases/[!.]*' -print -quit)" "$output.store"
    echo '{name: local, services: {cache: {networks: [app], x-overlayd: {prefer_same: disk}}}, networks: {app: {external: true}}}' >local.yaml
    overlayd h1 apply -f local.yaml
    overlayd h1 cluster set hub=h1:7952
fi

for host in h1 h2; do overlayd "$host" wait --converged; done
# Fields that depend on the clock or on which hosts are reachable are left out.
list() { overlayd h1 "$1" ls --json | jq --arg key "$1" "{(\$key): map($2)}"; }
{
    overlayd h1 status --json | jq '{status: ({cluster, workers_may, hub} | del(.hub.relayed) | del(.[] | nulls))}'
    list node '{id, name, role, labels} | del(.[] | nulls)'
    list token 'del(.expires_seconds)'
    list network .
    list service 'del(.ready)'
    list endpoint 'del(.state)'
    if [ "$commit" != c01ca53 ]; then list policy .; fi
    if [ "$level" -ge 5 ]; then curl -fsS --unix-socket h1/run/api.sock http://localhost/v1/projects/deployed | jq '{project: .}'; fi
} | jq --slurp --sort-keys add >"$output.json"
if [ "$level" -ge 6 ]; then
    overlayd h1 backup --with-releases h1.backup
    install -m 644 h1.backup "$output.backup"
fi

save "$output.tar.xz" h[12]/data*
docker rm --force container
