# Sends the volumes. rsync runs as a read-only daemon, so the receiver chooses no command line here.
: "${method?}" "${is_final?}" "${can_patch?}"

archive() {
    ! reports_blocks || set -- --sparse "$@"
    set -- -cf - --format=posix --blocking-factor=256 "$@"
    if [ "$is_final" = true ]; then tar_with_attributes "$@"; return; fi
    # While the services run, files change and vanish.
    tar_with_attributes --ignore-failed-read --warning=no-file-changed --warning=no-file-removed \
        --warning=no-file-shrank --warning=no-file-ignored "$@" 2>/tmp/errors
    status=$?
    ! grep -avE 'No such file|Not a directory|symbolic links$|Invalid argument$|not supported$' /tmp/errors >&2 &&
        [ $status -le 1 ]
}

# Lists the large files that have changed since the last pass, except for the hollow ones.
list_patchable() {
    cut -zd ' ' -f 2- /tmp/dated | sort -z | comm -z -23 - /tmp/sent >/tmp/solid
    # The first pass is left to rsync, which also shows that the attributes fit.
    [ -e /tmp/offered ] || cp /tmp/solid /tmp/offered
    comm -z -23 /tmp/solid /tmp/offered | cut -zd ' ' -f 2- && mv /tmp/solid /tmp/offered
}

case $method in
Tar) archive -- * ;;
HollowFiles)
    # It sends those that have changed since the last pass. rsync copies any that this misses.
    find . -type f -fprintf /tmp/sizes '%s %b\n' -size +8M -printf '%S %C@ %p\0' >/tmp/dated 2>/dev/null
    select_hollow </tmp/dated | cut -zd ' ' -f 2- | sort -z >/tmp/hollow
    touch /tmp/sent
    comm -z -23 /tmp/hollow /tmp/sent | cut -zd ' ' -f 2- | archive --null --no-recursion -T - &&
        mv /tmp/hollow /tmp/sent
    ;;
Rsync | RsyncWholeFiles)
    has_patches=0
    if [ "$method:$can_patch" = Rsync:true ]; then
        list_patchable >/tmp/patchable || exit
        [ ! -s /tmp/patchable ] || has_patches=1
    fi
    # The receiver chooses its flags by this line: whether the files have 1 MiB of holes in total,
    # whether one exceeds 2 GiB, and whether patches precede rsync. HollowFiles has just listed them.
    awk -v has_patches=$has_patches '$1 > $2 * 512 { holes += $1 - $2 * 512 }
        $1 > largest { largest = $1 }
        END { print (holes >= 2 ^ 20), (largest > 2 ^ 31), has_patches }' /tmp/sizes || exit
    [ $has_patches = 0 ] || /overlayd patch-blocks send /tmp/patchable || exit
    printf '%s\n' 'reverse lookup = no' '[data]' 'path = /data' 'uid = 0' 'gid = 0' 'use chroot = yes' \
        >/tmp/rsyncd.conf || exit
    rsync --server --daemon --config=/tmp/rsyncd.conf . 2>/tmp/errors
    # The receiver gets the same status, and accepts only 0 in the final pass.
    tolerate_changed_files $?
    ;;
esac
