# Unpacks the input in a private directory.
: "${directory?}"

private "$directory"
mkdir -p "$directory" && cd "$directory" && chmod g-s . && tar -xpf - --numeric-owner || exit
# SELinux lets containers read only this type. Docker's option `z` would set it too, but exists only
# for the kind of mount that turns a missing source into a directory.
[ ! -e /sys/fs/selinux/enforce ] || chcon -R -h -t container_file_t . 2>/dev/null || true
