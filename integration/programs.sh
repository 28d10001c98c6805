# Sourced after deploy/setup.sh: what tests and benchmarks run besides overlayd.
need ping iputils-ping
need tcpdump tcpdump
need ethtool ethtool
need conntrack conntrack
need curl curl
need xz xz-utils
# Copied to where there are no libraries: of Debian's two, it has to be the static one.
if ! command -v busybox >/dev/null 2>&1 || ldd "$(command -v busybox)" >/dev/null 2>&1; then missing_packages+=(busybox-static); fi
need dig bind9-dnsutils
need named bind9
need python3 python3
need ps procps
need sysctl procps
need setpriv util-linux
need getent libc-bin
need faketime faketime
need wireguard-go wireguard-go
need wg wireguard-tools
# Servers and clients as users have them.
need iperf3 iperf3
need nginx nginx-light
need wrk wrk
need ssh openssh-client
need rsync rsync
# Debian keeps the server's programs out of the path.
compgen -G '/usr/lib/postgresql/*/bin/postgres' >/dev/null || missing_packages+=(postgresql)
need redis-server redis-server
# Has the kernel answer late.
need strace strace
# Finds its peers by multicast.
[ -d /usr/lib/python3/dist-packages/zeroconf ] || missing_packages+=(python3-zeroconf)
need systemd-analyze systemd
if [ -n "${OVERLAYD_TEST_FULL:-}" ]; then
    # Another kernel, for what this one may lack.
    need qemu-system-x86_64 qemu-system-x86
    # What the packages are tried with.
    need rpmbuild rpm
    need man man-db
    need zsh zsh
    need fish fish
    # Shows the dashboard.
    need chromium chromium
    need chromedriver chromium-driver
    # Servers of the guides and the replicated services.
    need haproxy haproxy
    need etcd etcd-server
    need etcdctl etcd-client
    # Issues certificates.
    need pebble pebble
    need openssl openssl
    # Reads metrics.
    [ -d /usr/lib/python3/dist-packages/prometheus_client ] || missing_packages+=(python3-prometheus-client)
    # Builds a program that resolves names as on Alpine.
    need musl-gcc musl-tools
    # A full disk.
    need mkfs.ext4 e2fsprogs
fi
# Firewalls and engines whose manners are tested. Where systemd runs, installing them would start them: there those tests are listed as ignored.
if [ ! -d /run/systemd/system ]; then
    need iptables iptables
    need dockerd docker.io
    need docker-compose docker-compose
    [ -d /usr/lib/python3/dist-packages/psycopg2 ] || missing_packages+=(python3-psycopg2)
    need podman podman
    need firewall-cmd firewalld
    need dbus-daemon dbus-daemon
    need ufw ufw
fi
