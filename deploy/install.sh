#!/bin/bash
# Runs `overlayd install` or `overlayd uninstall`, from a checkout or from the release tarball. See --help.
set -euo pipefail
here=$(dirname "${BASH_SOURCE[0]}")

usage() {
    cat <<'END'
Installs overlayd on this host, or upgrades it: the agent restarts, and what runs keeps its traffic and names.
Prefer the .deb or .rpm where the distribution supports one.

Usage: install.sh [OPTIONS]

Options:
  --binary FILE    The program [default: overlayd next to this script, or target/release/overlayd]
  --prefix DIR     Where it goes [default: the current installation, or /usr]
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

binary='' prefix='' destdir=${DESTDIR:-} start=yes uninstall='' purge=''
while [ $# -gt 0 ]; do
    case $1 in
    --binary | --prefix | --destdir)
        [ $# -gt 1 ] || fail "$1 needs a value" "$0 --help"
        [[ $1 != --prefix || $2 == /* ]] || fail "--prefix $2 is no absolute path"
        declare "${1#--}=$2"
        shift
        ;;
    --no-start) start=no ;;
    --uninstall) uninstall=yes ;;
    --purge) purge=yes ;;
    -h | --help) usage && exit ;;
    *) fail "there is no option $1" "$0 --help" ;;
    esac
    shift
done
if [ -n "$purge" ] && [ -z "$uninstall" ]; then fail "--purge goes with --uninstall"; fi

# The release tarball has the program and its manual next to this script.
shipped=$here/overlayd
[ -f "$shipped" ] || shipped=${CARGO_TARGET_DIR:-$here/../target}/release/overlayd
installed=${prefix%/}/bin/overlayd
# Every installation links the netavark plugin to its program.
[ -n "$prefix" ] || installed=$(readlink "$destdir/usr/lib/netavark/overlayd-netavark") || installed=/usr/bin/overlayd

if [ -n "$uninstall" ]; then
    [ -z "$destdir" ] || fail "--uninstall is for this host, not for --destdir"
    binary=${binary:-$installed}
    [ -x "$binary" ] || fail "there is no $binary to uninstall" "$0 --uninstall --prefix DIR"
    arguments=(uninstall ${purge:+--purge})
else
    binary=${binary:-$shipped}
    [ -x "$binary" ] || fail "there is no program at $binary" "cargo build --release --package overlayd"
    arguments=(install --binary "$binary" ${destdir:+--destdir "$destdir"})
    if [ "$start" = no ]; then arguments+=(--no-start); fi
fi
[[ $binary == */* ]] || binary=./$binary
"$binary" "${arguments[@]}" ${prefix:+--prefix "$prefix"} || exit 1

if [ -z "$uninstall" ] && [ "$binary" -ef "$here/overlayd" ] && [ -d "$here/manual" ]; then
    docs=$destdir${installed%/bin/overlayd}/share/doc/overlayd
    cp -R "$here/manual/." "$docs"
    chmod -R u=rwX,go=rX "$docs"
fi
