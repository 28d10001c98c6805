# Prints a digest of the names, types, modes, owners, link targets and contents, once they are on
# the disk. A CRC finds accidental damage, and is several times as fast as a hash.

sync -f -- * & syncing=$!
{
    # shellcheck disable=SC2015 # the last command handles the failure of any step
    find . -mindepth 1 ! -type s -printf '%p %y %m %U %G %l\n' &&
        find . -type f -exec cksum {} + || kill $$
} | { sort || kill $$; } | sha256sum && wait $syncing
