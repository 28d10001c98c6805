# The start of each script that reads logs. It prints the time once Docker has listed the
# containers. When the input closes, the script is terminated.
: "${project?}" "${services?}" "${tail?}"

filter=label=com.docker.compose.project=$project tail=${tail:-all} began=$(date +%s)
key='"com.docker.compose.service"'
# `template FUNCTION` prints the template of the labels that name a replica: NUMBER.SLOT.STANDBY.MODE.
template() {
    printf '{{%s "%s"}}.' "$1" com.docker.compose.container-number "$1" io.overlayd.slot \
        "$1" overlayd.standby "$1" io.overlayd.mode
}
# shellcheck disable=SC2154 # the caller sets `service`
is_selected() { case " ${services:-$service} " in *" $service "*) ;; *) false; esac; }
format="{{.Label $key}} {{.ID}} $(template .Label)"
# shellcheck disable=SC2034 # the rest of the script reads it
containers=$(docker ps -a --no-trunc -f "$filter" --format "$format") || exit
echo "$began"
exec 3<&0
(cat <&3; kill -TERM -$$ || kill $$) >/dev/null 2>&1 &
