# Records which registry image a host got under a name.
: "${node?}" "${file?}" "${line?}"

umask 077
directory=${HOME:?}/.local/state/overlayd/$node/.images
mkdir -p -- "$directory" && printf '%s\n' "$line" >"$directory/$file"
