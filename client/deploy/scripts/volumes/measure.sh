# Prints the size of the volumes, the free space and the tools as JSON. Files may vanish meanwhile.

# shellcheck disable=SC2015 # the last command handles the failure of any step
tar --version 2>&1 | grep -q 'GNU tar' && find . -maxdepth 0 -printf '' &&
    du -s --inodes /tmp >/dev/null || { echo 'install GNU tar, findutils and coreutils' >&2; exit 1; }
total() { du -s "$@" . 2>/dev/null | cut -f 1; }
has_rsync=false
! command -v rsync >/dev/null || has_rsync=true
printf '{"used_kib": %s, "apparent_kib": %s, "files": %s, "free_kib": %s, "has_rsync": %s}\n' \
    "$(total -k)" "$(total -k --apparent-size)" "$(total --inodes)" \
    "$(df -k --output=avail /space | tail -n 1)" $has_rsync
