#!/bin/bash
# Builds a release: a .deb, an .rpm, a tarball and their checksums. See --help.
set -euo pipefail
here=$(dirname "${BASH_SOURCE[0]}")
# With this variable, overlayd refuses the commands that act on this machine.
unset OVERLAYD_HOST

usage() {
    cat <<'END'
Builds the release packages of overlayd and SHA256SUMS. Prints the path of the first package, which is the .deb by default.

Usage: deploy/package.sh [OPTIONS] [PROGRAM [DIRECTORY]]

Arguments:
  PROGRAM          The binary to package [default: build a static one, and install what that needs]
  DIRECTORY        Where the packages go [default: target/debian]

Options:
  --arch ARCH      amd64 or arm64 [default: this machine's]
  --formats LIST   Any of deb, rpm and tar, separated by commas [default: all; rpm only if rpmbuild is installed]
  --quick          Compress little or not at all
  -h, --help       Print help
END
}

fail() {
    echo "error: $1" >&2
    if [ $# -gt 1 ]; then echo "  try: $2" >&2; fi
    exit 1
}

# Whether this compiler's glibc applies DT_RELR relocations. With an older glibc, a static binary
# links without an error and crashes at startup.
supports_packed_relocations() {
    printf '#include <features.h>\n#if !__GLIBC_PREREQ(2, 36)\n#error\n#endif\n' | "$1" -E - >/dev/null 2>&1
}

# Builds a statically linked binary for $cpu, and sets $binary.
build() {
    local triple=$cpu-unknown-linux-gnu compiler=cc variable link=()
    target=$(realpath -m "$target")
    binary=$target/$triple/release/overlayd
    (
        cd "$here/.."
        # shellcheck source=/dev/null
        . deploy/setup.sh
        [ -d "$(rustc --print target-libdir --target "$triple")" ] ||
            fail "Rust's standard library for $triple is not installed" "rustup target add $triple"
        if [ "$cpu" != "$(uname -m)" ]; then
            need "$cpu-linux-gnu-gcc" "gcc-${cpu//_/-}-linux-gnu"
            need "/usr/bin/qemu-$cpu-static" qemu-user-static
            [ -e "/usr/$cpu-linux-gnu/lib/libc.a" ] || missing_packages+=("libc6-dev-$architecture-cross")
            variable=CARGO_TARGET_${triple//-/_}_LINKER
            compiler=$cpu-linux-gnu-gcc
            export "${variable^^}=$compiler"
        fi
        if [ "$(id -u)" -eq 0 ] && [[ ${formats:-rpm} == *rpm* ]]; then need rpmbuild rpm; fi
        stage "packages" install_missing
        # With --target, the flag does not reach procedural macros, which cannot be static.
        export RUSTFLAGS="${RUSTFLAGS:-} -C target-feature=+crt-static"
        # Rust links x86-64 with lld, which can merge identical functions and pack the relocations.
        if [ "$cpu" = x86_64 ]; then
            link=(-C "link-arg=-Wl,--icf=all")
            if supports_packed_relocations "$compiler"; then link+=(-C "link-arg=-Wl,-z,pack-relative-relocs"); fi
        fi
        stage "build (release)" cargo rustc --release --locked --package overlayd --bin overlayd --target "$triple" --target-dir "$target" -- "${link[@]}"
    ) >&2
    # install.sh looks for it there.
    if [ "$cpu" = "$(uname -m)" ]; then install -D "$binary" "$target/release/overlayd"; fi
}

# Fails unless $binary is built for $cpu and runs here. Sets $version, and $libc to the glibc version it needs, if it is dynamic.
inspect() {
    [ -x "$binary" ] || fail "there is no program at $binary" "$0 --help"
    binary=$(realpath "$binary")
    # e_machine in the ELF header.
    case $cpu:$(od -An -j18 -N1 -tu1 "$binary" | tr -d ' ') in
    x86_64:62 | aarch64:183) ;;
    x86_64:* | aarch64:*) fail "$binary is not a binary for $architecture" "name its architecture with --arch" ;;
    esac
    local hint="install qemu-user-static, with binfmt_misc enabled"
    [ "$cpu" != "$(uname -m)" ] || hint="$binary --version"
    version=$("$binary" --version | cut -d' ' -f2) ||
        fail "$binary does not run here, and it generates the manual pages" "$hint"
    libc=''
    if ldd "$binary" 2>/dev/null | grep 'libc\.so' >/dev/null; then
        libc=$(grep -ao 'GLIBC_[0-9.]*[0-9]' "$binary" | sort -uV | tail -n 1)
        libc=${libc#GLIBC_}
        echo "warning: $binary is dynamically linked: the packages need glibc $libc or later" >&2
    fi
}

# Usage: write_manual DIRECTORY. Copies the README, the pages that it links to and docs/. Their links are changed to suit
# share/doc/overlayd, where `overlayd install` puts the examples, the schema and the licence.
write_manual() {
    mkdir -p "$1"
    tar -C "$here/.." --exclude '.*' --mode u=rwX,go=rX -c {CHANGELOG,CONTRIBUTING,README,SECURITY}.md docs | tar -C "$1" --no-same-owner -x
    find "$1" -name '*.md' -exec sed -i 's,](deploy/,](,g; s,\.\./deploy/,../,g; s,](LICENSE),](copyright),g' {} +
}

# Usage: write_tree DIRECTORY. Writes the files of a package below it.
write_tree() {
    "$here/install.sh" --binary "$binary" --destdir "$1"
    write_manual "$1/usr/share/doc/overlayd"
}

# Each make_FORMAT takes an empty directory, and sets $package to the file it has written.

make_deb() {
    local tree=$1
    package=$out/overlayd_${version}_$architecture.deb
    write_tree "$tree"
    mkdir "$tree/DEBIAN"
    install -m 0755 -t "$tree/DEBIAN" "$here"/debian/{preinst,postinst,prerm,postrm}
    sed -i "/^# include check-upgrade.sh$/r $here/check-upgrade.sh" "$tree/DEBIAN/preinst"
    echo /etc/overlayd/config.yaml >"$tree/DEBIAN/conffiles"
    cat >"$tree/DEBIAN/control" <<END
Package: overlayd
Version: ${version//-/\~}
Architecture: $architecture
Maintainer: overlayd's developers
Section: admin
Priority: optional
Installed-Size: $(du -sk "$tree" | cut -f1)
Depends: init-system-helpers, iproute2, ${libc:+libc6 (>= $libc), libgcc-s1, }netbase, nftables (>= 0.9.8), passwd
Suggests: openssh-client
Description: networks across hosts, for containers, processes and namespaces
 One daemon per host joins hosts into a cluster without a leader, and gives containers (Docker, Podman, containerd), processes
 and network namespaces on them networks that span all hosts, with addresses, names, services and published ports.
END
    dpkg-deb --root-owner-group ${quick:+-Znone} --build "$tree" "$package" >/dev/null
}

make_rpm() {
    local tree=$1/tree payload=w6.xzdio
    package=$out/overlayd-$version-1.$cpu.rpm
    write_tree "$tree"
    # The layout follows the build host, but RPM distributions use zsh's own directory.
    if [ -d "$tree/usr/share/zsh/vendor-completions" ]; then mv "$tree"/usr/share/zsh/{vendor-completions,site-functions}; fi
    find "$tree" ! -type d ! -path "$tree/etc/*" ! -path "$tree/usr/share/doc/*" -printf '/%P\n' >"$1/files"
    if [ -n "$quick" ]; then payload=w0.gzdio; fi
    # In an RPM version, a tilde marks a pre-release and a dash is not allowed.
    rpmbuild -bb --quiet --target "$cpu-linux" --define "_topdir $1/rpm" --define "_rpmfilename overlayd.rpm" \
        --define "_binary_payload $payload" --define "overlayd_version ${version//-/\~}" --define "overlayd_staging $1" \
        --define "overlayd_sources $(realpath "$here")" ${libc:+--define "overlayd_glibc $libc"} "$here/rpm/overlayd.spec" >&2
    mv "$1/rpm/RPMS/overlayd.rpm" "$package"
}

make_tar() {
    local name=overlayd-$version-linux-$architecture level=-9
    package=$out/$name.tar.gz
    install -D -m 0755 "$binary" "$1/$name/overlayd"
    install -m 0755 "$here/install.sh" "$1/$name"
    install -m 0644 "$here"/../{LICENSE,README.md} "$1/$name"
    write_manual "$1/$name/manual"
    if [ -n "$quick" ]; then level=-1; fi
    tar -C "$1" --sort=name --owner=0 --group=0 --numeric-owner -c "$name" | gzip -n "$level" >"$package"
}

architecture=$(dpkg --print-architecture) cpu=$(uname -m) formats='' quick='' positional=()
while [ $# -gt 0 ]; do
    case $1 in
    --arch)
        case ${2:-} in
        amd64 | x86_64) architecture=amd64 cpu=x86_64 ;;
        arm64 | aarch64) architecture=arm64 cpu=aarch64 ;;
        *) fail "--arch takes amd64 or arm64" ;;
        esac
        shift
        ;;
    --formats)
        [[ ${2:-} =~ ^(deb|rpm|tar)(,(deb|rpm|tar))*$ ]] || fail "--formats takes deb, rpm and tar, separated by commas"
        formats=$2
        shift
        ;;
    --quick) quick=yes ;;
    -h | --help) usage && exit ;;
    -*) fail "there is no option $1" "$0 --help" ;;
    *) positional+=("$1") ;;
    esac
    shift
done
target=${CARGO_TARGET_DIR:-$here/../target}
binary=${positional[0]:-} out=${positional[1]:-$target/debian}

if [ -z "$binary" ]; then build; fi
inspect
if ! command -v rpmbuild >/dev/null; then
    [[ $formats != *rpm* ]] || fail "the .rpm needs rpmbuild" "apt install rpm"
    if [ -z "$formats" ]; then echo "warning: no .rpm is built, because rpmbuild is not installed (apt install rpm)" >&2; fi
    formats=${formats:-deb,tar}
fi
formats=${formats:-deb,rpm,tar}

umask 022
staging=$(mktemp -d)
trap 'rm -rf "$staging"' EXIT
mkdir -p "$out"
packages=()
for format in ${formats//,/ }; do
    mkdir "$staging/$format"
    "make_$format" "$staging/$format"
    rm -rf "${staging:?}/$format"
    echo "wrote $package" >&2
    packages+=("$package")
done
# Includes this version's packages from earlier runs, so that one file covers all architectures.
(cd "$out" && shopt -s nullglob && sha256sum overlayd[-_]"$version"[-_]*.{deb,rpm,tar.gz} >SHA256SUMS)
echo "${packages[0]}"
