#!/bin/bash
# Unpacks keepalived and Tinyproxy into target/recipes, for the tests of the guides. Installing them would enable their services.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
# shellcheck source=/dev/null
. integration/debian.sh
root=$(realpath -m "${CARGO_TARGET_DIR:-target}")/recipes

unpack_debian bookworm "$root" --with-libraries keepalived tinyproxy-bin >&2
loader=$(cd "$root" && find . -path '*-linux-gnu/ld-linux*' -print -quit)
triplet=$(basename "$(dirname "$loader")")
for program in sbin/keepalived bin/tinyproxy; do
    cat >"$root/${program#*/}" <<END
#!/bin/sh
root=\${0%/*}
exec "\$root/$loader" --library-path "\$root/lib/$triplet:\$root/usr/lib/$triplet" "\$root/usr/$program" "\$@"
END
    chmod 755 "$root/${program#*/}"
done
