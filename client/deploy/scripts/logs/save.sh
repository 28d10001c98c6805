# Saves the end of a container's log. The filter drops a line that was cut, and Docker's errors.
: "${id?}" "${directory?}" "${service?}" "${run?}" "${number?}"

private "$directory"
mkdir -p "$directory" && cd "$directory" || exit
for file in "./$service"@*; do
    case $file in *@"$run"@*) ;; *) rm -f "$file"; esac
done
file=./$service@$run@$number@$id
timeout 30 docker logs --timestamps --tail 10000 "$id" 2>&1 | tail -c 4194304 |
    LC_ALL=C awk '/^[0-9-]+T[0-9:.]+Z / && length($1) == 30' >"$file" || { rm -f "$file"; exit 1; }
