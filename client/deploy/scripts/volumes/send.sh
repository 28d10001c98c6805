# Sends the volumes. rsync runs as a read-only daemon, so the receiver chooses no command line here.
: "${with_rsync?}"

if [ "$with_rsync" = false ]; then
    exec tar -cf - --format=posix --numeric-owner --sparse --acls --xattrs --xattrs-include='*' \
        --xattrs-exclude=security.selinux --blocking-factor=256 -- *
fi
printf '%s\n' 'reverse lookup = no' '[data]' 'path = /data' 'uid = 0' 'gid = 0' 'use chroot = yes' \
    >/tmp/rsyncd.conf || exit
exec rsync --server --daemon --config=/tmp/rsyncd.conf .
