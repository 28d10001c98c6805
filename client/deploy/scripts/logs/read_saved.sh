# Prints the lines of the saved logs.
: "${directory?}" "${tail?}"

[ "$tail" != all ] || tail=+1
export tail directory
# shellcheck disable=SC2012,SC2016 # the names are plain, and `merge` expands the command
ls "$directory" 2>/dev/null | awk -F@ '{ print $1, $4, $3 }' |
    merge 'exec tail -n "$tail" "$directory"/*@$id'
status=$?; kill $!; exit $status
