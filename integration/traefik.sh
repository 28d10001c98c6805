#!/bin/bash
# Puts Traefik into target/traefik/bin, for the tests. Debian has no package of it, so it comes from conda-forge.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
root=$(realpath -m "${CARGO_TARGET_DIR:-target}")/traefik

mkdir -p "$(dirname "$root")"
exec 9>"$root.lock"
flock 9
if [ -d "$root" ]; then exit; fi
if ! command -v micromamba >/dev/null; then
    echo "cannot download Traefik without micromamba. Install it, or copy a Traefik 3 binary to $root/bin/traefik." >&2
    exit 1
fi
# The directory appears only when it is complete.
work=$(mktemp -d "$root.XXXXXX")
trap 'rm -rf "$work"' EXIT
micromamba create --yes --quiet --prefix "$work/root" --override-channels --channel conda-forge traefik=3 >&2
mv "$work/root" "$root"
