# `missing PATH` succeeds if nothing is there. A path below a directory that the user cannot search
# is not known to be missing, and Docker can still mount it.

missing() {
    if [ -e "$1" ] || [ -L "$1" ]; then return 1; fi
    until [ -e "$1" ]; do set -- "$(dirname -- "$1")"; done
    [ -x "$1" ]
}
