#!/bin/bash
# Builds and checks this platform's part of a release. See --help.
# It also runs on macOS, which has bash 3.2 and BSD tools.
set -euo pipefail
repository=$(CDPATH='' cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)

usage() {
    cat <<'END'
Builds this platform's release files: the client archive, SHA256SUMS and, on Linux, the packages.
Unpacks each file and runs its binary before it writes any of them.

Usage: deploy/release.sh [OPTIONS] [DIRECTORY]

Arguments:
  DIRECTORY       Where the files go [default: target/dist]

Options:
  --tag TAG       Fail unless TAG is "v" and the version in Cargo.toml. Makes the .rpm mandatory.
  --binary FILE   The binary for the packages [default: build it]
  --client FILE   The binary for the client archive [default: build it]
  --quick         Compress little or not at all
  -h, --help      Print help
END
}

fail() {
    printf 'error: %s\n  try: %s\n' "$1" "$2" >&2
    exit 1
}

# Sets $system, $architecture and Rust's $triple.
detect_platform() {
    case $(uname -m) in
    x86_64) architecture=amd64 triple=x86_64 ;;
    aarch64 | arm64) architecture=arm64 triple=aarch64 ;;
    *) fail "there are no releases for $(uname -m)" "an amd64 or arm64 machine" ;;
    esac
    case $(uname -s) in
    Linux) system=linux triple=$triple-unknown-linux-gnu ;;
    Darwin) system=macos triple=$triple-apple-darwin ;;
    *) fail "there are no releases for $(uname -s)" "Linux or macOS" ;;
    esac
}

# Sets $client. On Linux it has package.sh's flags, so it is static and shares compiled crates.
build_client() {
    local flags=${RUSTFLAGS:-}
    if [ "$system" = linux ]; then flags="$flags -C target-feature=+crt-static"; fi
    PATH=$PATH:$HOME/.cargo/bin
    command -v cargo >/dev/null || fail "cargo is not installed" "get it from https://rustup.rs"
    RUSTFLAGS=$flags cargo build --manifest-path "$repository/Cargo.toml" --release --locked \
        --package client --bin overlayd-client --target "$triple" --target-dir "$target"
    client=$target/$triple/release/overlayd-client
}

archive_client() {
    local name=overlayd-client-$version-$system-$architecture level=-9 owner
    case $(tar --version) in
    bsdtar*) owner=(--uid 0 --gid 0) ;;
    *) owner=(--owner 0 --group 0) ;;
    esac
    if [ -n "$quick" ]; then level=-1; fi
    mkdir "$staging/$name"
    install -m 0755 "$client" "$staging/$name/overlayd"
    install -m 0644 "$repository/LICENSE" "$repository/README.md" "$staging/$name"
    # The variable and the format keep the extended attributes of macOS out of the archive.
    COPYFILE_DISABLE=1 tar -c -f - --format ustar --numeric-owner "${owner[@]}" -C "$staging" "$name" |
        gzip -n "$level" >"$files/$name.tar.gz"
}

# Usage: check FILE. Fails unless the file unpacks, and its binary runs and has this version.
check() {
    local name=${1##*/} tree=$staging/unpacked program=usr/bin/overlayd reported
    mkdir "$tree"
    case $name in
    *.deb) dpkg-deb --extract "$1" "$tree" ;;
    *.rpm) rpm2archive --nocompression - <"$1" | tar -x --ignore-zeros -f - -C "$tree" ;;
    *) program=${name%.tar.gz}/overlayd && tar -xzf "$1" -C "$tree" ;;
    esac || fail "$name does not unpack" "correct the error above"
    reported=$("$tree/$program" --version) ||
        fail "the binary in $name does not run" "a binary for $triple"
    [ "$reported" = "overlayd $version" ] ||
        fail "the binary in $name is \"$reported\", but Cargo.toml has $version" "build it from this checkout"
    rm -rf "$tree"
    echo "checked $name" >&2
}

checksums() {
    if [ "$system" = macos ]; then shasum -a 256 "$@"; else sha256sum "$@"; fi
}

tag='' binary='' client='' quick='' out=''
while [ $# -gt 0 ]; do
    case $1 in
    --tag | --binary | --client)
        [ -n "${2:-}" ] || fail "$1 needs a value" "$0 --help"
        [ "$1" = --tag ] || [ -x "$2" ] || fail "there is no program at $2" "omit $1 to build it"
        declare "${1#--}=$2"
        shift
        ;;
    --quick) quick=yes ;;
    -h | --help) usage && exit ;;
    -*) fail "there is no option $1" "$0 --help" ;;
    *)
        [ -z "$out" ] || fail "$1 is a second directory" "$0 --help"
        out=$1
        ;;
    esac
    shift
done
target=${CARGO_TARGET_DIR:-$repository/target}
out=${out:-$target/dist}
version=$(sed -n '/^\[workspace\.package\]/,/^\[/s/^version = "\(.*\)"$/\1/p' "$repository/Cargo.toml")
[ -z "$tag" ] || [ "$tag" = "v$version" ] ||
    fail "the tag is $tag, but Cargo.toml has version $version" "tag the commit v$version, or change the version"
detect_platform
[ "$system" = linux ] || [ -z "$binary" ] || fail "packages are built only on Linux" "omit --binary"

umask 022
staging=$(mktemp -d)
trap 'rm -rf "$staging"' EXIT
files=$staging/files
mkdir -p "$files" "$out"
if [ "$system" = linux ]; then
    "$repository/deploy/package.sh" ${quick:+--quick} ${tag:+--formats deb,rpm,tar} "$binary" "$files" >/dev/null
fi
if [ -z "$client" ]; then build_client; fi
archive_client
for file in "$files"/overlayd*; do check "$file"; done
(cd "$files" && checksums overlayd* >SHA256SUMS)
mv "$files"/* "$out"
echo "$out"
