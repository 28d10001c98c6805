# Deletes the record of a stack's tasks if it is named, and the containers in "$@", without their volumes.
: "${record?}"

[ -z "$record" ] || rm -f -- "$record" || exit
[ $# != 0 ] || exit 0
docker rm --force -- "$@" 2>/dev/null || docker version >/dev/null || exit
docker rmi overlayd-keep:empty >/dev/null 2>&1 || true
