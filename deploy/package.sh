#!/bin/bash
# Makes the Debian package of overlayd, of the files that install.sh lays out, and prints where it is.
# Usage: deploy/package.sh [PROGRAM [DIRECTORY]]; without a program it builds one, and installs what that needs.
set -euo pipefail
here=$(dirname "${BASH_SOURCE[0]}")
target=${CARGO_TARGET_DIR:-$here/../target}
binary=${1:-} out=${2:-$target/debian}
if [ -z "$binary" ]; then
    (
        cd "$here/.."
        . deploy/setup.sh
        stage "packages" install_missing
        stage "build (release)" cargo build --release --locked --package overlayd
    ) >&2
    binary=$target/release/overlayd
fi

tree=$(mktemp -d)
trap 'rm -rf "$tree"' EXIT
chmod 0755 "$tree"
"$here/install.sh" --binary "$binary" --destdir "$tree"
version=$("$binary" --version | cut -d' ' -f2)
architecture=$(dpkg --print-architecture)
libc=$(grep -ao 'GLIBC_[0-9.]*[0-9]' "$binary" | sort -uV | tail -n 1)
mkdir "$tree/DEBIAN"
install -m 0755 -t "$tree/DEBIAN" "$here"/debian/{postinst,prerm,postrm}
echo /etc/overlayd/config.yaml >"$tree/DEBIAN/conffiles"
cat >"$tree/DEBIAN/control" <<END
Package: overlayd
Version: $version
Architecture: $architecture
Maintainer: overlayd's developers
Section: admin
Priority: optional
Installed-Size: $(du -sk "$tree" | cut -f1)
Depends: init-system-helpers, iproute2, libc6 (>= ${libc#GLIBC_}), libgcc-s1, nftables, passwd
Description: networks across hosts, for containers, processes and namespaces
 One daemon per host joins hosts into a cluster without a leader, and gives containers (Docker, Podman, containerd), processes
 and network namespaces on them networks that span all hosts, with addresses, names, services and published ports.
END
mkdir -p "$out"
dpkg-deb --root-owner-group --build "$tree" "$out/overlayd_${version}_$architecture.deb" >/dev/null
echo "$out/overlayd_${version}_$architecture.deb"
