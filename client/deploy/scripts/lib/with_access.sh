# `with_access -r|-w FILE COMMAND...` runs a command with a file as its last argument. If the user
# cannot read or write the file, the command runs as root in a container.

with_access() (
    access=$1 file=$2; shift 2
    if [ ! -f "$file" ] || test "$access" "$file"; then exec "$@" "$file"; fi
    file=$(readlink -f -- "$file") && as_container_root "${file%/*}" "$@" "./${file##*/}"
)
