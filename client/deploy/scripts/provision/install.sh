# Installs the input. It avoids `/tmp`, which may be mounted `noexec`.
: "${name?}" "${checksum?}"

staging=$(mktemp -d /var/lib/overlayd-staging.XXXXXX) || exit
trap 'rm -rf "$staging"' EXIT
trap 'exit 1' HUP PIPE TERM
file=$staging/$name
cat >"$file" || exit
[ "$(sha256sum <"$file")" = "$checksum  -" ] || fail "$name arrived with another checksum"
case $name in
*.deb) change env DEBIAN_FRONTEND=noninteractive dpkg --install --force-confold "$file" ;;
*.rpm) change rpm --upgrade --replacepkgs "$file" ;;
*)
    [ "$name" = overlayd ] ||
        tar -xzOf "$file" "${name%.tar.gz}/overlayd" >"$staging/overlayd" || exit
    chmod 700 "$staging/overlayd" && change "$staging/overlayd" install ;;
esac
