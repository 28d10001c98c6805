# Prints the projects that a command is changing.
: "${stem?}"

for place in "$stem" "$(in_memory "$stem")"; do
    for busy in "$place"[!.]*.busy; do
        project=${busy#"$place"}
        is_free "$busy" || echo "${project%.busy}"
    done
done
