# Names and starts a container.
: "${id?}" "${name?}" "${once?}" "${rename?}"

[ "$rename" = false ] || set_name "$id" "$name" || exit
if [ "$once" = true ]; then
    now=$(state "$id") || exit
    case $now in ''|created) ;; *) exit 0; esac
fi
docker start "$id"
