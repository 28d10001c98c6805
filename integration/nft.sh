#!/bin/bash
# Unpacks the nft of a Debian release with its libraries, without installing it, and prints a directory to put first in PATH.
#   PATH=$(integration/nft.sh bullseye):$PATH nft --version
# bullseye has 0.9.8, the oldest version that overlayd supports. The mirror is the one that this machine's apt uses.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
release=${1:?usage: integration/nft.sh DEBIAN-RELEASE}
dir=$(realpath -m "${CARGO_TARGET_DIR:-target}/nft/$release")
mkdir -p "$dir"
# Tests run this concurrently.
exec 9<"$dir"
flock 9

if [ ! -x "$dir/nft" ]; then
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    mkdir -p "$work/lists/partial" "$work/cache/archives/partial"
    # shellcheck disable=SC2016 # apt expands it
    mirror=$(apt-get indextargets --no-release-info --format '$(REPO_URI)' 'Component: main' | grep -v security | sed -n 1p) || {
        echo "apt has no Debian mirror configured, so the nft of $release cannot be fetched" >&2
        exit 1
    }
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $release main" >"$work/sources.list"
    # With an empty status, apt downloads all dependencies, including the C library.
    apt() {
        apt-get -qq -o Dir::Etc::SourceList="$work/sources.list" -o Dir::Etc::SourceParts=/dev/null -o Dir::State::Lists="$work/lists" \
            -o Dir::State::status=/dev/null -o Dir::Cache="$work/cache" -o APT::Sandbox::User=root -o Acquire::Languages=none \
            -o Acquire::Retries=3 "$@" >&2
    }
    apt update
    apt install --download-only --no-install-recommends nftables
    for package in "$work"/cache/archives/{nftables_,lib}*.deb; do dpkg-deb -x "$package" "$dir"; done
    loader=$(cd "$dir" && find . -path '*-linux-gnu/ld-linux*' -print -quit)
    triplet=$(basename "$(dirname "$loader")")
    cat >"$work/nft" <<END
#!/bin/sh
root=\${0%/*}
exec "\$root/$loader" --library-path "\$root/lib/$triplet:\$root/usr/lib/$triplet" "\$root/usr/sbin/nft" "\$@"
END
    install "$work/nft" "$dir/nft"
fi
echo "$dir"
