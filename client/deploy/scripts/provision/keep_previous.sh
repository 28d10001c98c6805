# Keeps the last confirmed binary, before the version `target` is installed.
: "${binary?}" "${previous?}" "${stem?}" "${level?}" "${target?}" "${version?}"

if [ -z "$previous" ]; then
    discard_previous || exit
    [ -n "$version" ] || exit 0
fi
[ -e "$stem.$level.$target" ] || ln "${previous:-$binary}" "$stem.$level.$target"
