# `merge COMMAND` prints logs in time order, as `ID SERVICE@LABELS | TIMESTAMP TEXT`. Its input
# lists containers as `SERVICE ID LABELS`, and the command prints the log of the container `$id`.
# Unlike `sort`, it holds one line per container and needs no disk.

merge() {
    while read -r service id labels; do ! is_selected || echo "$service $id $labels"; done |
    LC_ALL=C source=$1 awk '
        function advance(id) {
            if ((command[id] | getline text) > 0) line[id] = text ""; else delete line[id]
        }
        $2 ~ /^[0-9a-f]+$/ {
            command[$2] = "exec </dev/null; id=" $2 "; " ENVIRON["source"]
            name[$2] = $1 "@" $3
            advance($2)
        }
        END {
            while (1) {
                first = ""
                for (id in line) if (first == "" || line[id] < line[first]) first = id
                if (first == "") exit
                print first " " name[first] " | " line[first]
                advance(first)
            }
        }'
}
