# Checks pairs of a kind (`path`, `volume` or `network`) and a name.

while [ $# -gt 0 ]; do
    if [ "$1" != path ]; then docker "$1" inspect -- "$2" >/dev/null || exit
    elif missing "$2"; then printf '%s does not exist\n' "$2" >&2; exit 1
    fi
    shift 2
done
