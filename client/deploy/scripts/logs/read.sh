# Prints the lines between two times, which may be empty.
: "${since?}" "${until?}" "${containers?}"

export tail since until
# shellcheck disable=SC2016 # the shell that `merge` starts expands them
echo "$containers" |
    merge 'exec docker logs --timestamps --tail "$tail" --since "$since" --until "$until" $id 2>&1'
status=$?; kill $!; exit $status
