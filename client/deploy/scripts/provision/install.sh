# Installs the input. It waits up to 10 minutes for dpkg's lock, which automatic updates often hold.
: "${name?}" "${checksum?}"

# The binary installs itself, and a hardened host mounts `/tmp` and `/var` with `noexec`.
for parent in /var/lib /usr/local /usr/lib ''; do
    [ -n "$parent" ] || fail "/var/lib, /usr/local and /usr/lib are full, read-only or noexec"
    staging=$(mktemp -d "$parent/overlayd-staging.XXXXXX") || continue
    case $name in *.deb | *.rpm) break; esac
    true >"$staging/probe" && chmod 700 "$staging/probe" && "$staging/probe" 2>/dev/null && break
    rm -rf "$staging"
done
trap 'rm -rf "$staging"' EXIT
trap 'exit 1' HUP PIPE TERM
file=$staging/$name
# A script whose connection has dropped may still wait for dpkg's lock.
change rm -f /var/lib/overlayd-staging.*/*.deb
cat >"$file" || exit
[ "$(sha256sum <"$file")" = "$checksum  -" ] || fail "$name arrived with another checksum"
case $name in
*.deb)
    export DEBIAN_FRONTEND=noninteractive LC_ALL=C
    attempts=300
    until error=$(change dpkg --install --force-confold "$file" 2>&1); do
        case $error in *'locked by'*) ;; *) fail "$error" ;; esac
        [ $((attempts -= 1)) != 0 ] || fail "$error"
        sleep 2
        # This write ends the script if the command has been interrupted.
        echo || exit
    done ;;
# After a restoration, rpm lists a newer version than its files have.
*.rpm) change rpm --upgrade --replacepkgs --oldpackage "$file" ;;
*)
    [ "$name" = overlayd ] ||
        tar -xzOf "$file" "${name%.tar.gz}/overlayd" >"$staging/overlayd" || exit
    chmod 700 "$staging/overlayd" && change "$staging/overlayd" install ;;
esac
