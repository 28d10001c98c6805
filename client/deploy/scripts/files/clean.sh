# Removes the entries of a directory, except for those that the arguments name.
: "${directory?}"

[ -d "$directory" ] || exit 0
cd "$directory" || exit
for copy in *; do
    for used; do [ "$copy" != "$used" ] || continue 2; done
    chmod -R u+rwX "./$copy" 2>/dev/null
    rm -rf "./$copy" || exit
done
