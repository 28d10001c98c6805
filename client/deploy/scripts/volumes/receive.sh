# Makes the volumes equal to those of send.sh.
: "${method?}" "${is_final?}"

# tar only warns if it cannot set an attribute. With --incremental it sets both times of a file,
# because libfuse 2 ignores a call that sets one.
extract() {
    tar_with_attributes -xpf - --incremental --ignore-zeros --blocking-factor=256 --warning=no-timestamp \
        "$@" 2>/tmp/errors
    status=$?
    cat /tmp/errors >&2
    [ $status = 0 ] && [ ! -s /tmp/errors ]
}

# Files would inherit a default ACL, so this also replaces the ACLs of the volumes with none.
empty_volumes() {
    find . -mindepth 2 -delete || return
    tar -cf - --no-recursion -- * | tar -xpf - --acls 2>/dev/null || true
}

# The kernel reports a failed write to only one flush. The files then look intact in the page cache,
# so they are deleted, or the next pass would skip them.
discard_unwritten() {
    empty_volumes
    exit 1
}

# Runs "$@", and flushes the volumes meanwhile. Otherwise the disk would idle until the copy is done.
flushing() {
    {
        { "$@" >&6 6>&-; echo $? >/tmp/status; } |
            while timeout 0.2 cat; [ $? = 124 ]; do sync -f -- * || exit; done
    } 6>&1 || discard_unwritten
    return "$(cat /tmp/status)"
}

# The "remote shell" connects rsync to the standard streams of this script, and exits with the
# sender. Without compression, rsync would send each hole in full.
synchronize() {
    read -r has_holes has_huge_file has_patches 2>/tmp/errors || return
    [ "$has_patches" = 0 ] || /overlayd patch-blocks receive /tmp/excluded 2>/tmp/errors || return
    # This flag triples the time for the unchanged parts of a file.
    [ "$has_holes" = 0 ] || set -- --sparse "$@"
    # rsync searches a changed block byte by byte, and databases change scattered pages of 8 KiB. A
    # huge file needs the default, larger blocks, because rsync keeps a hash of each in memory.
    [ "$has_huge_file" = 1 ] || set -- --block-size=8192 "$@"
    # The verification compares the contents, and only the search needs checksums.
    [ "$method" = Rsync ] || set -- --whole-file --checksum-choice=none "$@"
    excluding_attributes rsync '--filter=-x ' --blocking-io \
        --rsh='sh -c "exec 5<&0; cat <&5 >&4 & exec cat <&3 4>&- 2>&-"' --compress --compress-level=1 \
        --archive --hard-links --acls --xattrs --inplace --numeric-ids --delete \
        --modify-window=-1 "$@" source::data/ . 3<&0 4>&1 >/tmp/errors 2>&1
}

case $method:$is_final in
Tar:true) empty_volumes && flushing extract ;;
# This copy only shows that the files fit.
Tar:false) empty_volumes && extract && empty_volumes ;;
HollowFiles:*) extract --recursive-unlink --verbose >>/tmp/hollow ;;
Rsync*:true) flushing synchronize || { cat /tmp/errors >&2; exit 1; } ;;
Rsync*:false)
    # rsync would read a hollow or patched file that has changed again. A pattern that matches more
    # is harmless.
    touch /tmp/hollow
    sed -E 's/\\[0-7]{3}|\\.|[*[]/?/g; s/^\.//' /tmp/hollow >/tmp/excluded
    set -- synchronize --exclude-from=/tmp/excluded
    # This pass is timed as a trial of the final one. The others spare the disk's other users.
    [ "$method" = Rsync ] || set -- flushing "$@"
    "$@"
    tolerate_changed_files $? || exit
    # The outage must not include this.
    sync -f -- * || discard_unwritten
    ;;
esac
