#!/bin/sh
# Replaces the root of new mount and UTS namespaces with a disposable overlay of it, and keeps them alive.
#   $1  an empty directory to mount on
#   $2  the host name
#   $3  a directory that stays shared with the machine, at the same path
#   $4  the address of the DNS server
#   $5  the machine's mount namespace, in which this script refuses to run
set -eu
[ "$(readlink /proc/self/ns/mnt)" != "$5" ] || { echo "this needs a new mount namespace" >&2 && exit 1; }
umask 022
mount --no-mtab -t tmpfs ovt-root "$1"
cd "$1"
mkdir upper work root
mount --no-mtab -t overlay -o "lowerdir=/,upperdir=$1/upper,workdir=$1/work,index=off" ovt-root root
cd root
mount --no-mtab -t proc proc proc
for dir in dev sys; do mount --no-mtab --rbind "/$dir" "$dir"; done
for dir in tmp var/tmp dev/shm; do mount --no-mtab -t tmpfs tmpfs "$dir"; done
for dir in run root home usr/local; do mount --no-mtab -t tmpfs -o mode=755 tmpfs "$dir"; done
mkdir -p ".$3" run/old
mount --no-mtab --bind "$3" ".$3"
pivot_root . run/old
cd /
umount --lazy /run/old
mount --make-rshared /

# The machine's own settings, and its overlayd if it has one, must not affect a test.
rm -rf /etc/ssh /etc/docker /etc/resolv.conf /etc/overlayd /var/lib/overlayd /usr/bin/overlayd
hostname "$2"
echo "$2" >/etc/hostname
echo "127.0.0.1 localhost $2" >/etc/hosts
echo "nameserver $4" >/etc/resolv.conf
echo "the root is ready"
# As the first process of a PID namespace, a waiting shell reaps orphans.
sleep infinity &
wait
