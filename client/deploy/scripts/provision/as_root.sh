# Runs the script `operation` as root.
: "${operation?}"

[ "$(id -u)" != 0 ] || exec sh -c "$operation" sh "$@"
exec sudo -n sh -c "$operation" sh "$@"
