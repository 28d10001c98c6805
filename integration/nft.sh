#!/bin/bash
# Unpacks the nft of a Debian release with its libraries, without installing it, and prints a directory to put first in PATH.
#   PATH=$(integration/nft.sh bullseye):$PATH nft --version
# bullseye has 0.9.8, the oldest version that overlayd supports.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
# shellcheck source=/dev/null
. integration/debian.sh
release=${1:?usage: integration/nft.sh DEBIAN-RELEASE}
root=$(realpath -m "${CARGO_TARGET_DIR:-target}")/nft/$release

unpack_debian "$release" "$root" --with-libraries nftables >&2
loader=$(cd "$root" && find . -path '*-linux-gnu/ld-linux*' -print -quit)
triplet=$(basename "$(dirname "$loader")")
# Tests run this concurrently, so the wrapper is replaced atomically.
wrapper=$(mktemp "$root/nft.XXXXXX")
cat >"$wrapper" <<END
#!/bin/sh
root=\${0%/*}
exec "\$root/$loader" --library-path "\$root/lib/$triplet:\$root/usr/lib/$triplet" "\$root/usr/sbin/nft" "\$@"
END
chmod 755 "$wrapper"
mv "$wrapper" "$root/nft"
echo "$root"
