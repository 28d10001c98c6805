#!/bin/bash
# Puts Traefik into target/traefik/bin, for the tests. Debian has no package of it, so it comes from conda-forge.
# With the argument 2, it puts Traefik 2 into target/traefik2/bin.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
# shellcheck source=/dev/null
. integration/conda.sh
root=$(realpath -m "${CARGO_TARGET_DIR:-target}")/traefik${1:-}

unpack_conda "$root" "traefik=${1:-3}" >&2
