# Prints the size of the volumes, the room for them and the tools as JSON. Files may vanish meanwhile.

# shellcheck disable=SC2015 # the last command handles the failure of any step
tar --version 2>&1 | grep -q 'GNU tar' && find . -maxdepth 0 -printf '' && sed -z '' /dev/null &&
    awk '' /dev/null && du -s --inodes /tmp >/dev/null ||
    { echo 'install awk, and GNU tar, sed, findutils and coreutils' >&2; exit 1; }
total() { du -s "$@" . 2>/dev/null | cut -f 1; }
room() { df -k --output="$1" /space | tail -n 1; }
has_rsync=false
! command -v rsync >/dev/null || has_rsync=true
can_patch=false
! /overlayd patch-blocks locate >/dev/null 2>&1 || can_patch=true
# Btrfs and others have no limit, and report none.
free_inodes=null
case $(room itotal) in *[1-9]*) free_inodes=$(room iavail); esac
# The decimals of a second that the file system keeps.
decimals=$(touch -d @1000000000.111111111 /space && stat -c %.9Y /space | cut -d . -f 2 | tr -cd 1)
# The kernel clamps a time to the range of the file system.
stored_time() { if touch -d "@$1" /space 2>/dev/null; then stat -c %Y /space; else echo "$1"; fi; }
# NTFS, exFAT and SMB mounts may ignore chown and chmod without an error, and the case of names.
forced_permissions=null
ignores_case=false
if touch /space/Probe 2>/dev/null; then
    { chown 1:1 /space/Probe; chmod 604 /space/Probe; } 2>/dev/null
    permissions=$(stat -c '[%u, %g, %a]' /space/Probe) || exit
    [ "$permissions" = '[1, 1, 604]' ] || forced_permissions=$permissions
    [ ! -e /space/probe ] || ignores_case=true
fi
times=$(find . -printf '%Ts\n' 2>/dev/null | awk '
    NR == 1 || $1 < earliest { earliest = $1 }
    NR == 1 || $1 > latest { latest = $1 }
    END { print earliest ", " latest }')
printf '{"used_kib": %s, "apparent_kib": %s, "files": %s, "free_kib": %s, "free_inodes": %s, ' \
    "$(total -k)" "$(total -k --apparent-size)" "$(total --inodes)" "$(room avail)" "$free_inodes"
printf '"forced_permissions": %s, "ignores_case": %s, "can_patch": %s, ' \
    "$forced_permissions" $ignores_case $can_patch
printf '"time_decimals": %s, "modified_unix_seconds": [%s], "storable_unix_seconds": [%s, %s], "has_rsync": %s}\n' \
    ${#decimals} "$times" "$(stored_time -1000000000000000)" "$(stored_time 1000000000000000)" $has_rsync
