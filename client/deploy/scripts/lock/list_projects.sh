# Prints the projects that a command is changing.
: "${stem?}"

for busy in "$stem"[!.]*.busy; do
    project=${busy#"$stem"}
    [ ! -d "$busy" ] || flock -n "$busy/." true || echo "${project%.busy}"
done
