#!/bin/sh
# Runs in a container. Prints its environment, its privileges, and each mount with its content.
busybox tr '\n\0' '|\n' </proc/1/environ | busybox sed 's/^/env /'
busybox awk '/^(Cap|NoNewPrivs|Seccomp:|Uid|Gid)/ { print $1, $2 }' /proc/1/status
while read -r _ target type options _; do
    case $target in
    / | /proc* | /sys* | /dev* | /etc/hosts | /etc/hostname | /etc/resolv.conf | */docker-init) continue ;;
    esac
    if [ -d "$target" ]; then show='ls'; else show='cat'; fi
    content=$(busybox $show "$target" | busybox tr '\n' '|')
    echo "mount $target ${options%%,*} $(busybox stat -c '%a %u:%g' "$target") $content"
    if [ "$type $show" = "tmpfs ls" ]; then echo "tmpfs $target $(echo "$options" | busybox grep -o 'size=[^,]*')"; fi
done </proc/mounts
echo "user $(busybox id)"
