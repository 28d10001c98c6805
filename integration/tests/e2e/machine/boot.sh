# Boots systemd on a root of this machine's own files; what is written there stays in memory. It starts no service by itself.
# $1: an empty directory for the root, $2: the name of host and cgroup, $3: a directory for the machine's /mnt, $4: one for /srv,
# $5: the root filesystem to start from
set -e
root=$1/root
mount -t tmpfs none "$1"
mkdir "$1/up" "$1/work" "$root"
mount -t overlay -o "lowerdir=$5,upperdir=$1/up,workdir=$1/work" overlay "$root"
for dir in run tmp dev; do mount -t tmpfs none "$root/$dir"; done
mount -t sysfs none "$root/sys"
for device in null zero full random urandom tty; do
    touch "$root/dev/$device"
    mount --bind "/dev/$device" "$root/dev/$device"
done
ln -s /proc/self/fd "$root/dev/fd"
mount --bind "$3" "$root/mnt"
mount --bind "$4" "$root/srv"
hostname "$2"
: >"$root/etc/fstab"
echo 0123456789abcdef0123456789abcdef >"$root/etc/machine-id"
# An image for containers may forbid packages to start services and to bring manuals; an index of all manuals takes longer than all else.
rm -f "$root/usr/sbin/policy-rc.d" "$root"/etc/dpkg/dpkg.cfg.d/* "$root/var/lib/man-db/auto-update"
# Of what services wait for, only the journal: the rest would set up this machine's kernel.
find "$root"/lib/systemd/system/*.target.wants "$root"/etc/systemd/system/*.target.wants -type l ! -name 'systemd-journald*' -delete
printf '[Unit]\nDefaultDependencies=no\n' >"$root/etc/systemd/system/nothing.target"

# systemd takes the whole tree of cgroups that it sees.
cgroups=$root/sys/fs/cgroup
mount -t cgroup2 none "$cgroups"
mkdir -p "$cgroups/$2"
echo 0 >"$cgroups/$2/cgroup.procs"
umount "$cgroups"
exec unshare --cgroup --pid --fork --kill-child sh -ec '
    read pid _ </proc/self/stat
    mount -t proc none "$1/proc"
    mount -t cgroup2 none "$1/sys/fs/cgroup"
    echo "machine $pid"
    exec env -i container=test PATH="$PATH" chroot "$1" /lib/systemd/systemd --unit=nothing.target
' sh "$root"
