#!/bin/bash
# Runs a command on Debian's kernel, in a guest under QEMU that has this machine's files and no network: for what the kernel here lacks, such as
# WireGuard. Emulated, so some ten times slower than here. What the command writes is gone afterwards.
#   integration/guest.sh ip link add wg0 type wireguard
# With `--bridge NETNS` first, the guest gets the virtio NICs ovt-nic1 and ovt-nic2, on br0 of the network namespace at that path.
# With `--icount` first, the guest has one processor, and its clock advances by 1 ns for each instruction. Docker Swarm can run in it.
# Fetches the kernel once, and installs nothing else.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
kernel="${CARGO_TARGET_DIR:-$PWD/target}/guest"
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT

processors=(-accel 'tcg,thread=multi' -smp 2) modules=
if [ "${1:-}" = --icount ]; then
    processors=(-accel tcg -icount shift=0)
    # Docker would look for these among this machine's modules.
    modules='ip_vs br_netfilter'
    shift
fi

enter=() nics=()
if [ "${1:-}" = --bridge ]; then
    enter=(nsenter "--net=$2")
    shift 2
    printf '#!/bin/sh\nexec ip link set "$1" master br0 up\n' >"$dir/ifup"
    chmod +x "$dir/ifup"
    # Both NICs offload checksums and segmentation when they send. The second has no receive offloads, so this machine's kernel completes
    # the checksums of its packets, and the guest verifies them.
    options=('' '' ',guest_csum=off,guest_tso4=off,guest_tso6=off,guest_ecn=off,guest_ufo=off')
    for n in 1 2; do
        nics+=(-netdev "tap,id=nic$n,ifname=ovt-tap$n,vnet_hdr=on,script=$dir/ifup,downscript=no")
        nics+=(-device "virtio-net-pci,netdev=nic$n,romfile=${options[n]}")
    done
fi

if [ ! -e "$kernel/vmlinuz" ]; then
    find_package() { apt-cache depends linux-image-amd64 2>/dev/null | awk '/Depends:/ { print $2; exit }'; }
    package=$(find_package)
    if [ -z "$package" ]; then
        apt-get -qq update
        package=$(find_package)
    fi
    (cd "$dir" && apt-get -qq download "$package" 2>/dev/null)
    mkdir "$dir/new"
    dpkg-deb --fsys-tarfile "$dir/$package"_*.deb |
        tar -x -C "$dir/new" --wildcards './boot/vmlinuz-*' './lib/modules/*/modules.*' './lib/modules/*/kernel/net/*' \
            './lib/modules/*/kernel/drivers/net/*' './lib/modules/*/kernel/drivers/virtio/*' './lib/modules/*/kernel/fs/*' \
            './lib/modules/*/kernel/crypto/*' './lib/modules/*/kernel/lib/*' './lib/modules/*/kernel/arch/*'
    rm -rf "$dir/new/lib/modules"/*/kernel/drivers/net/{ethernet,wireless,usb}
    busybox depmod -b "$dir/new" "$(basename "$dir/new/lib/modules"/*)"
    mv "$dir/new/boot"/vmlinuz-* "$dir/new/vmlinuz"
    mkdir -p "$(dirname "$kernel")"
    # another may have been faster
    mv -T "$dir/new" "$kernel" 2>/dev/null || [ -e "$kernel/vmlinuz" ]
fi

root="$dir/root"
mkdir -p "$root"/{bin,sbin,proc,sys,dev,host,lib}
cp "$(command -v busybox)" "$root/bin/busybox"
ln -s busybox "$root/bin/sh"
# the kernel asks for modules by it
ln -s ../bin/busybox "$root/sbin/modprobe"
cp -r "$kernel/lib/modules" "$root/lib/modules"
cat >"$root/init" <<'EOF'
#!/bin/sh
export PATH=/bin:/sbin
/bin/busybox --install -s /bin
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t devtmpfs dev /dev
modprobe -a virtio_pci 9pnet_virtio 9p tun virtio_net
# The first `nft` would load these one by one. Under emulation that takes up to 13 s, and an endpoint must be ready in 10 s.
modprobe -a nf_tables nf_conntrack_netlink nft_chain_nat nft_ct nft_fib_inet nft_hash nft_limit nft_masq nft_meta_bridge nft_nat \
    nft_numgen nft_objref nft_redir nft_reject_inet nft_socket bridge tcp_diag veth vxlan wireguard $(cat /modules)
mount -t 9p -o ro,trans=virtio,version=9p2000.L,msize=524288,cache=loose files /host
for n in 1 2; do [ ! -e /sys/class/net/eth$((n - 1)) ] || ip link set eth$((n - 1)) name ovt-nic$n; done
cd /host
mount -t proc proc proc
mount -t sysfs sys sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -t devtmpfs dev dev
mkdir -p dev/pts dev/shm
ln -s /proc/self/fd dev/fd
mount -t devpts devpts dev/pts
# The checkout and its build may lie below what is made empty.
mkdir /files
mount --bind /host /files
for place in dev/shm tmp run var/tmp; do mount -t tmpfs -o mode=1777 tmpfs $place; done
# Swarm writes here, whatever the daemon's data directory is.
[ ! -d var/lib/docker ] || mount -t tmpfs tmpfs var/lib/docker
while read -r place; do
    [ -e "/host$place" ] || { mkdir -p "/host$place" && mount --bind "/files$place" "/host$place"; }
done </places
ip link set lo up
# also for who enters the namespace of mounts; the kernel still finds modprobe where it was
exec 9</command
mount --move . /
chroot . /bin/bash /dev/fd/9 </dev/null
echo "guest: exit $?"
# Setting a mode drains the terminal. Otherwise the kernel's next message can land inside that line.
stty onlcr
echo o >/proc/sysrq-trigger
sleep 60
EOF
chmod +x "$root/init"
echo "$modules" >"$root/modules"
realpath . "$kernel/.." "$(dirname "${OVERLAYD_BIN:-.}")" >"$root/places"
{
    printf 'cd %q\n' "$PWD"
    # what the tests and overlayd go by
    export -p | grep -E '^declare -x (PATH|HOME|CI|OVERLAYD_[A-Z_]*|CARGO_[A-Z_]*)=' || true
    printf '%q ' "$@"
} >"$root/command"
(cd "$root" && find . | busybox cpio -o -H newc >"$dir/initrd" 2>/dev/null)

# These options make the guest faster under emulation.
tuning='mitigations=off norandmaps init_on_alloc=0 cryptomgr.notests'
"${enter[@]}" qemu-system-x86_64 "${processors[@]}" -m 3072 -nodefaults -display none -serial stdio -no-reboot "${nics[@]}" \
    -kernel "$kernel/vmlinuz" -initrd "$dir/initrd" -append "console=ttyS0 quiet panic=-1 $tuning" \
    -virtfs local,path=/,mount_tag=files,security_model=none,readonly=on,multidevs=remap </dev/null 2>&1 |
    stdbuf -oL tr -d '\r' | tee "$dir/said"
code=$(sed -n 's/^guest: exit //p' "$dir/said")
exit "${code:-1}"
