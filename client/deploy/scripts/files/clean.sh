# Removes the entries of a directory, except for those that the arguments name, and those that a
# one-off container has locked. The agent deletes another user's files from the trash.
: "${directory?}"

[ -d "$directory" ] || exit 0
cd "$directory" || exit
for copy in *; do
    for used; do [ "$copy" != "$used" ] || continue 2; done
    is_free "./$copy" || continue
    chmod -R u+rwX "./$copy" 2>/dev/null
    rm -rf "./$copy" && continue
    is_shared "$directory" && mv "./$copy" "${directory%/state/overlayd/*}/trash-$copy" || exit
done
