# Prints each line until Docker stops. A container that starts later is followed from its last exit.
# `compose logs` would miss the containers that an update creates.
: "${first?}" "${cursors?}" "${tail?}"
: "${containers?}" "${filter?}" "${began?}" "${key?}"

exits=
show() {
    is_selected || return 0
    docker logs --follow --timestamps "$@" "$id" 2>&1 | while IFS= read -r line || [ -n "$line" ]
    do printf '%s\n' "$id $service@$labels | $line"; done
}
echo "$containers" | while read -r service id labels; do
    [ -n "$id" ] || continue
    case $cursors in *"$id="*) since=${cursors#*"$id="} ;; *) since=$first; esac
    if [ -n "$since" ]; then show --since "${since%% *}" & else show --tail "$tail" & fi
done
names="{{index .Actor.Attributes $key}} $(template 'index .Actor.Attributes')"
docker events --since "$began" -f "$filter" -f event=start -f event=die \
    --format "{{.Action}} {{.TimeNano}} {{.Actor.ID}} $names" |
while read -r action time id service labels; do
    case $action:$exits in
        die:*) exits="$id=${time%?????????}.${time#??????????} $exits"; continue ;;
        *"$id="*) since=${exits#*"$id="} ;;
        *) since=$began
    esac
    show --since "${since%% *}" &
done
kill $!
