# Makes the volumes equal to those of send.sh.
: "${with_rsync?}"

if [ "$with_rsync" = false ]; then
    find . -mindepth 2 -delete || exit
    # tar only warns if it cannot set an attribute.
    warnings=$(tar -xpf - --numeric-owner --acls --xattrs --xattrs-include='*' --ignore-zeros \
        --blocking-factor=256 --warning=no-timestamp 2>&1) && [ -z "$warnings" ] && exit
    printf '%s\n' "$warnings" >&2
    exit 1
fi
# The "remote shell" connects rsync to the standard streams of this script.
exec 3<&0 4>&1 >&2
rsync --rsh='sh -c "cat <&3 4>&- 2>&- & exec cat >&4"' --archive --hard-links --acls --xattrs \
    --sparse --inplace --numeric-ids --delete --modify-window=-1 --filter='-x security.selinux' \
    --filter='-x system.*' source::data/ .
status=$?
# 24 means that files have vanished, as they do while the services run.
[ $status = 0 ] || [ $status = 24 ]
