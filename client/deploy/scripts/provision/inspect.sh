# Describes the installation. It first waits for a change that an interrupted run has started.
: "${lock?}"

for program in awk flock gzip ip nft sha256sum tar timeout; do
    command -v $program >/dev/null || fail "$program is not installed"
done
[ -d /run/systemd/system ] || fail "the host does not run systemd"
[ ! -e "$lock" ] || flock "$lock" true
uname -m
case $(dpkg-query --show -f '${Status}' overlayd 2>/dev/null) in
'' | *not-installed | *config-files) rpm --query overlayd >/dev/null 2>&1 && echo rpm || echo tar ;;
*) echo deb ;;
esac
[ -n "$(ls -A /var/lib/overlayd 2>/dev/null)" ] && echo data || echo empty
overlayd --version 2>/dev/null || echo
