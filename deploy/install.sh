#!/bin/bash
# Puts overlayd on this machine, or lays its files out for a package. `deploy/install.sh --help` says how.
set -euo pipefail
here=$(dirname "${BASH_SOURCE[0]}")

usage() {
    cat <<'END'
Installs overlayd on this host, or upgrades it: the agent restarts, and what runs keeps its traffic and names.
On Debian and its kin a package does it better: deploy/package.sh makes one.

Usage: deploy/install.sh [OPTIONS]

Options:
  --binary FILE    The program [default: target/release/overlayd]
  --prefix DIR     Where it goes [default: /usr]
  --destdir DIR    Only lay the files out below this directory
  --no-start       Do not enable or start the services
  --uninstall      End what overlayd runs on this host, and remove it but for its configuration and this node's identity
  --purge          With --uninstall: remove these too
  -h, --help       Print help
END
}

fail() {
    echo "error: $1" >&2
    if [ $# -gt 1 ]; then echo "  try: $2" >&2; fi
    exit 1
}

# lay_out ROOT: all files, as they are to be below ROOT.
lay_out() {
    local root=$1 share=$1$prefix/share plugin unit zsh=site-functions
    # Renamed into its place: whoever calls it meanwhile finds the old one or the new one.
    install -D -m 0755 "$binary" "$root$prefix/bin/overlayd.new"
    mv -f "$root$prefix/bin/overlayd.new" "$root$prefix/bin/overlayd"
    # containerd, nerdctl and Nomad look for CNI plugins in the first, where Debian's own are is the second; Podman looks in both, and
    # in the third for netavark's.
    for plugin in /opt/cni/bin/overlayd-cni /usr/lib/cni/overlayd-cni /usr/lib/netavark/overlayd-netavark; do
        mkdir -p "$root${plugin%/*}"
        ln -sfn "$prefix/bin/overlayd" "$root$plugin"
    done
    for unit in "$here"/systemd/*.service; do
        sed "s|/usr/bin/|$prefix/bin/|" "$unit" |
            install -D -m 0644 /dev/stdin "$root$prefix/lib/systemd/system/${unit##*/}"
    done
    install -d "$share/man/man1"
    rm -f "$share"/man/man1/overlayd{,-*}.1.gz
    "$binary" man --dir "$share/man/man1"
    gzip -9nf "$share"/man/man1/overlayd{,-*}.1
    # Debian's zsh reads its packages' from a place of its own.
    if [ "$prefix" = /usr ] && command -v dpkg >/dev/null; then zsh=vendor-completions; fi
    "$binary" completions bash | install -D -m 0644 /dev/stdin "$share/bash-completion/completions/overlayd"
    "$binary" completions zsh | install -D -m 0644 /dev/stdin "$share/zsh/$zsh/_overlayd"
    "$binary" completions fish | install -D -m 0644 /dev/stdin "$share/fish/vendor_completions.d/overlayd.fish"
    install -D -m 0644 -t "$share/doc/overlayd" "$here/../README.md" "$here/overlayd.schema.json"
    install -D -m 0644 "$here/../LICENSE" "$share/doc/overlayd/copyright"
    rm -rf "$share/doc/overlayd/examples"
    cp -rT "$here/examples" "$share/doc/overlayd/examples"
    # What an administrator has written stays.
    if [ ! -e "$root/etc/overlayd/config.yaml" ]; then
        install -D -m 0644 -t "$root/etc/overlayd" "$here/config.yaml"
    fi
}

with_systemd() { [ -d /run/systemd/system ]; }

install_here() {
    local program
    for program in nft ip; do
        command -v $program >/dev/null || fail "overlayd needs the program $program" "install nftables and iproute2"
    done
    getent group overlayd >/dev/null || groupadd --system overlayd
    lay_out ""
    if [ "$start" = no ]; then
        echo "Installed overlayd; not started."
    elif with_systemd; then
        systemctl daemon-reload
        # A keeper that runs is left alone: it holds names and ports while the agent restarts.
        systemctl enable --quiet --now overlayd-keeper
        systemctl enable --quiet overlayd
        systemctl restart overlayd
        echo "Installed overlayd, and its agent runs. Next: overlayd init, or overlayd join PEER."
    else
        echo "Installed overlayd. Without systemd, have whatever starts services here run: overlayd agent"
    fi
}

uninstall_here() {
    local tree path
    [ -x "$binary" ] || fail "there is no $binary to uninstall" "deploy/install.sh --uninstall --prefix DIR"
    if with_systemd; then systemctl disable --quiet --now overlayd overlayd-keeper || true; fi
    "$binary" teardown ${purge:+--purge}
    # The files are those that the installed program would be installed with.
    tree=$(mktemp -d)
    lay_out "$tree"
    find "$tree" ! -type d -printf '/%P\n' | while read -r path; do
        if [ "$path" != /etc/overlayd/config.yaml ] || [ -n "$purge" ]; then rm -f "$path"; fi
    done
    rm -rf "$tree" "$prefix/share/doc/overlayd"
    rmdir --ignore-fail-on-non-empty /etc/overlayd
    if with_systemd; then systemctl daemon-reload; fi
    echo "Removed overlayd."
}

binary='' prefix=/usr destdir=${DESTDIR:-} start=yes uninstall='' purge=''
while [ $# -gt 0 ]; do
    case $1 in
    --binary | --prefix | --destdir)
        [ $# -gt 1 ] || fail "$1 needs a value" "deploy/install.sh --help"
        declare "${1#--}=$2"
        shift
        ;;
    --no-start) start=no ;;
    --uninstall) uninstall=yes ;;
    --purge) purge=yes ;;
    -h | --help) usage && exit ;;
    *) fail "there is no option $1" "deploy/install.sh --help" ;;
    esac
    shift
done
case $prefix in /*) prefix=${prefix%/} ;; *) fail "--prefix $prefix is no absolute path" ;; esac
if [ -n "$purge" ] && [ -z "$uninstall" ]; then fail "--purge goes with --uninstall"; fi

if [ -n "$uninstall" ]; then
    binary=${binary:-$prefix/bin/overlayd}
else
    binary=${binary:-${CARGO_TARGET_DIR:-$here/../target}/release/overlayd}
    [ -x "$binary" ] || fail "there is no program at $binary" "cargo build --release --package overlayd"
fi
if [ -n "$destdir" ]; then
    [ -z "$uninstall" ] || fail "--uninstall is for this host, not for --destdir"
    lay_out "${destdir%/}"
    exit
fi
[ "$(id -u)" -eq 0 ] || fail "only root may do this" "sudo $0"
if command -v dpkg >/dev/null && dpkg --status overlayd 2>/dev/null | grep -q '^Status: .* installed$'; then
    fail "the Debian package overlayd is installed here" "apt remove overlayd"
fi
if [ -n "$uninstall" ]; then uninstall_here; else install_here; fi
