# `discard PROJECT SERVICE KNOWN` removes the containers that were never started and whose IDs are
# not in `KNOWN`, with their new anonymous volumes. An inherited one is mounted by name, and stays.

discard() {
    ids=$(list "$1" "$2" created) || return
    for id in $ids; do
        case $3 in *"$id"*) ;; *) docker rm --volumes "$id" || return; esac
    done
}
