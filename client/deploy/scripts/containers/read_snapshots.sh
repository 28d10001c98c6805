# Prints the complete snapshots, one on each line.
: "${directory?}"

for file in "$directory"/*; do
    case $file in *.partial) ;; *) [ ! -f "$file" ] || { cat "$file" && echo; } || exit; esac
done
