#!/bin/sh
# Prints a test machine's resource use. Each line has a name, the growth that is tolerated, and the value.
set -eu
process() {
    proc=/proc/$(systemctl show -P MainPID "$2")
    echo "$1_anonymous_kib 2048 $(awk '/^(RssAnon|VmSwap):/ { sum += $2 } END { print sum }' "$proc/status")"
    echo "$1_descriptors 3 $(find "$proc/fd" -mindepth 1 | wc -l)"
    echo "$1_threads 3 $(awk '/^Threads:/ { print $2 }' "$proc/status")"
}
# Counts a command's lines in the host's network namespace and in those that overlayd has mounted.
lines() {
    for namespace in /proc/1/ns/net $(findmnt -rn -t nsfs -o TARGET | grep ^/run/overlayd/); do
        nsenter --net="$namespace" "$@"
    done | wc -l
}
kib() { du -skc "$@" | tail -n 1 | cut -f 1; }

process agent overlayd
process keeper overlayd-keeper
echo "namespaces 1 $(findmnt -rn -t nsfs | wc -l)"
echo "links 2 $(lines ip -o link)"
echo "routes 4 $(lines ip -o route show table all)"
echo "routing_rules 1 $(lines ip -o rule)"
echo "static_neighbours 2 $(lines ip neighbour show nud permanent)"
echo "fdb_entries 6 $(lines bridge fdb)"
echo "nft_lines 20 $(lines nft list ruleset)"
echo "containers 1 $(docker ps --all --quiet | wc -l)"
echo "data_directory_kib 1024 $(kib /var/lib/overlayd)"
echo "run_directory_kib 64 $(kib /run/overlayd)"
echo "home_directory_kib 64 $(kib /root)"
echo "docker_without_volumes_kib 8192 $(kib --exclude volumes /var/lib/ovt-docker)"
