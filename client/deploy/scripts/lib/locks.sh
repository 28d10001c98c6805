# `in_memory PREFIX` prints the place of a lock that does not fit on the disk.
# `is_free DIRECTORY` succeeds unless a process has locked the directory.

in_memory() { printf '%s\n' "/dev/shm/${1##*/}"; }
is_free() { [ ! -d "$1" ] || flock -n "$1/." true; }
