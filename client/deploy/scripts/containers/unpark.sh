# Restores a parked container, and deletes its snapshot.
: "${id?}" "${name?}" "${policy?}" "${start?}" "${directory?}" "${original?}"

set_name "$id" "$name" || exit
attempts=5
until [ -z "$policy" ] || error=$(docker update --restart "$policy" "$id" 2>&1); do
    if [ $((attempts -= 1)) = 0 ]; then echo "$error"; exit 1; fi
    sleep 0.25
done
[ "$start" = false ] || docker start "$id" >/dev/null || exit
[ ! -f "$directory/$original" ] || rm -f "$directory/$original"
