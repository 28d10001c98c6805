# The extended attributes that a move neither copies nor compares, as prefixes. They belong to the
# host or to its kind of file system. XFS lists each ACL a second time as trusted.SGI_*.
local_attributes='security.selinux security.ima security.evm security.SMACK64 trusted.SGI_ system.[^p] btrfs. bcachefs'

# Runs the program $1 with the flag $2 for each such prefix, and with the other arguments.
excluding_attributes() (
    set -f
    program=$1 flag=$2; shift 2
    for prefix in $local_attributes; do set -- "$flag$prefix*" "$@"; done
    exec "$program" "$@"
)

# ACLs travel as attributes. With --acls, tar would set one on every file, which some file systems
# refuse.
tar_with_attributes() {
    excluding_attributes tar --xattrs-exclude= --xattrs --xattrs-include='*' --numeric-owner "$@"
}
