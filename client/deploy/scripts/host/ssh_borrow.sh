# Links the user's running master, whose socket is `$2`, into the new directory `$1`, and prints an
# empty line. When the input closes, it cancels the forwardings that `$1/forwardings` lists, and
# removes the directory. The master keeps running.

directory=$1
exec 3<&0
{
    trap '' HUP INT PIPE TERM
    mkdir -m 700 "$directory" || exit
    ln -s "$2" "$directory/socket" && echo && cat <&3 >/dev/null
    exec 2>/dev/null
    while read -r forwarding; do
        ssh -n -F /dev/null -S "$directory/socket" -O cancel -L "$forwarding" master
    done <"$directory/forwardings"
    rm -rf "$directory"
} &
