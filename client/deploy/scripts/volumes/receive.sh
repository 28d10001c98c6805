# Makes the volumes equal to those of send.sh.
: "${with_rsync?}" "${is_final?}"

if [ "$with_rsync" = false ]; then
    find . -mindepth 2 -delete || exit
    # tar only warns if it cannot set an attribute.
    warnings=$(tar -xpf - --numeric-owner --acls --xattrs --xattrs-include='*' --ignore-zeros \
        --blocking-factor=256 --warning=no-timestamp 2>&1) && [ -z "$warnings" ] && exit
    printf '%s\n' "$warnings" >&2
    exit 1
fi
# The "remote shell" connects rsync to the standard streams of this script, and exits with the
# sender. Without compression, rsync would send each hole in full.
exec 3<&0 4>&1 >&2
rsync --rsh='sh -c "exec 5<&0; cat <&5 >&4 & exec cat <&3 4>&- 2>&-"' --blocking-io --compress \
    --compress-level=1 --archive --hard-links --acls --xattrs --sparse --inplace --numeric-ids --delete \
    --modify-window=-1 --filter='-x security.selinux' --filter='-x system.*' source::data/ .
# While the services run, files shrink (23) and vanish (24).
case $?:$is_final in 0:* | 2[34]:false) ;; *) exit 1; esac
