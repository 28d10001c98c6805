# `is_shared PATH` succeeds for a path in the directory that all of Docker's users share.
# `private PATH` sets the umask for the state at that path.
# `make_base PATH` creates the shared base of relative mounts, if the path is in one.

is_shared() { case $1 in *-shared/state/overlayd/*) ;; *) return 1; esac; }
private() { if is_shared "$1"; then umask 007; else umask 077; fi; }
make_base() {
    case $1 in *-shared/state/overlayd/*/data/project*) ;; *) return 0; esac
    set -- "${1%%/data/project*}/data/project"
    [ -d "$1" ] || (umask 007; mkdir -p -- "$1" && chmod g-s,o+rx -- "$1")
}
