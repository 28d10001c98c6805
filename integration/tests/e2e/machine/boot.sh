# Boots systemd on an overlay of a root filesystem. The first boot starts only the journal.
#   $1  a tmpfs that holds the machine's writes, in "up", from one boot to the next
#   $2  the name of the host and its cgroup
#   $3  a directory for the machine's /mnt
#   $4  a directory for its /srv, which is read-only
#   $5  the root filesystem to start from
set -e
root=$1/root
mkdir -p "$1/up" "$1/work" "$root"
mount -t overlay -o "lowerdir=$5,upperdir=$1/up,workdir=$1/work,index=off" overlay "$root"
for dir in run tmp dev; do mount -t tmpfs none "$root/$dir"; done
mount -t sysfs none "$root/sys"
mount -o remount,bind,ro "$root/sys"
mkdir "$root/dev/net"
for device in null zero full random urandom tty net/tun; do
    touch "$root/dev/$device"
    mount --bind "/dev/$device" "$root/dev/$device"
done
ln -s /proc/self/fd "$root/dev/fd"
mount --bind "$3" "$root/mnt"
mount --bind -o ro "$4" "$root/srv"
echo "$2" >"$root/etc/hostname"

if [ ! -e "$1/boot_id" ]; then
    : >"$root/etc/fstab"
    echo 0123456789abcdef0123456789abcdef >"$root/etc/machine-id"
    # A container image may forbid packages to start services and to install manuals. Indexing all
    # manuals is slow.
    rm -f "$root/usr/sbin/policy-rc.d" "$root"/etc/dpkg/dpkg.cfg.d/* "$root/var/lib/man-db/auto-update"
    # The units of a normal boot would configure the real kernel, or start the real machine's servers.
    find "$root"/lib/systemd/system/*.target.wants "$root"/etc/systemd/system/*.target.wants -type l \
        ! -name 'systemd-journal*' -delete
    rm -rf "$root"/etc/rc?.d "$root/etc/rc.local" "$root"/lib/systemd/system-generators/systemd-* \
        "$root/lib/systemd/system-shutdown"
fi
cat /proc/sys/kernel/random/uuid >"$1/boot_id"

# systemd manages the whole tree of cgroups that it sees. An existing mount is preferred, because
# a new one resets the hierarchy's options.
cgroups=$(findmnt --types cgroup2 --first-only --noheadings --output TARGET) ||
    { cgroups=/sys/fs/cgroup && mount -t cgroup2 none $cgroups; }
mkdir -p "$cgroups/$2"
echo 0 >"$cgroups/$2/cgroup.procs"

# The machine loses the real root, the kernel's global settings, and the capabilities that act on
# the whole kernel. Without CAP_SYS_BOOT, systemd exits at the end of a shutdown.
exec unshare --cgroup --pid --fork --kill-child sh -ec '
    read pid _ </proc/self/stat
    cd "$1/root"
    mount -t proc none proc
    mount --bind proc/sys proc/sys
    mount --bind proc/sys/net proc/sys/net
    mount -o remount,bind,ro proc/sys
    mount --bind "$1/boot_id" proc/sys/kernel/random/boot_id
    [ ! -e proc/sysrq-trigger ] || mount --bind /dev/null proc/sysrq-trigger
    mount -t cgroup2 none sys/fs/cgroup
    mkdir run/old
    pivot_root . run/old
    umount --lazy /run/old
    mount --make-rshared /
    echo "machine $pid"
    exec setpriv --bounding-set -sys_boot,-sys_module,-sys_rawio,-sys_time,-mac_admin,-audit_read \
        env -i container=test /lib/systemd/systemd --unit=multi-user.target
' sh "$1"
