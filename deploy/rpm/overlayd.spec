# Packages the files that deploy/package.sh has staged. That script defines the overlayd_* macros.

# The binary is finished: do not strip it or extract anything from it.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none

Name: overlayd
Version: %{overlayd_version}
Release: 1
Summary: Multi-host networks for containers, processes and namespaces
License: Apache-2.0
AutoReqProv: no
Requires: nftables >= 0.9.8
# For /etc/protocols, which nft reads.
Requires: (setup or netcfg)
Requires: (iproute or iproute2)
Requires(pre): (shadow-utils or shadow)
Suggests: openssh-clients
%{?overlayd_glibc:Requires: glibc >= %{overlayd_glibc}}

%description
overlayd joins hosts into a leaderless cluster. It gives containers (Docker,
Podman, containerd), processes and network namespaces overlay networks with
address management, DNS, load-balanced services and published ports.

%install
mkdir -p "%{buildroot}"
cp -a "%{overlayd_staging}/tree/." "%{buildroot}"

%files -f %{overlayd_staging}/files
%dir /etc/overlayd
%config(noreplace) /etc/overlayd/config.yaml
/usr/share/doc/overlayd

%pre
%(cat "%{overlayd_sources}/check-upgrade.sh")
check_upgrade /usr/bin/overlayd || exit 1
# Members of this group can use the API socket, which is equivalent to root.
getent group overlayd >/dev/null || groupadd --system overlayd

%post
# Only on the first installation: a unit that the administrator has disabled stays disabled.
if [ "$1" -eq 1 ] && command -v systemctl >/dev/null; then
    systemctl enable --quiet overlayd-keeper.service overlayd.service || true
fi
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload || true
    # A running keeper is not stopped: it serves DNS and holds ports while the agent restarts.
    if systemctl is-enabled --quiet overlayd.service; then
        systemctl start overlayd-keeper.service || true
        systemctl restart overlayd.service || true
    else
        systemctl try-restart overlayd.service || true
    fi
fi

%preun
# An upgrade stops nothing.
[ "$1" -eq 0 ] || exit 0
# An interrupted `node upgrade` keeps the previous binary.
rm -f /usr/bin/.overlayd-previous.*
# With this variable, overlayd refuses the commands that act on this machine.
unset OVERLAYD_HOST
/usr/bin/overlayd pre-remove || true
if [ -d /run/systemd/system ]; then
    systemctl stop overlayd-drain.service overlayd.service overlayd-keeper.service || true
fi
if command -v systemctl >/dev/null; then
    systemctl disable --quiet overlayd.service overlayd-keeper.service || true
fi
# Only the binary can remove its kernel objects. In a chroot or an image there are none.
if [ -d /run/overlayd ]; then
    echo "Removing overlayd's networks from this host; its identity in the cluster stays in /var/lib/overlayd."
    if [ -d /run/systemd/system ]; then
        # As a unit, because RPM's unshare plugin runs this script outside the host's network namespace.
        systemd-run --quiet --collect --unit overlayd-teardown --service-type oneshot /usr/bin/overlayd teardown
    else
        /usr/bin/overlayd teardown
    fi
fi

%postun
if [ "$1" -eq 0 ] && [ -d /run/systemd/system ]; then
    systemctl daemon-reload || true
fi
