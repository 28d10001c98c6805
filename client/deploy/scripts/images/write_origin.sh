# Records which registry image a host got under a name.
: "${directory?}" "${file?}" "${line?}"

private "$directory"
mkdir -p -- "$directory" && printf '%s\n' "$line" >"$directory/$file"
