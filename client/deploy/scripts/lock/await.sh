# Waits until a lock has no holder and no running script.
: "${prefix?}"

for busy in "$prefix.busy" "$(in_memory "$prefix").busy"; do
    [ ! -d "$busy" ] || flock "$busy/." true || exit
done
