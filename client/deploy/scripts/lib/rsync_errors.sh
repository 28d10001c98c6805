# Succeeds if an rsync with the status $1 and the output in /tmp/errors has failed at most for files
# that vanished, shrank or changed their type meanwhile. The numbers are ENOENT, ENXIO, ENOTDIR,
# EISDIR, EINVAL, ENOTEMPTY, ELOOP, ENODATA and ESTALE.
tolerate_changed_files() {
    case $1 in 0 | 23 | 24) ;; *) cat /tmp/errors >&2; return 1; esac
    ! grep -aE '\([0-9]+\)$|overflows max-path' /tmp/errors | grep -avE '\((2|6|20|21|22|39|40|61|116)\)$' >&2
}
