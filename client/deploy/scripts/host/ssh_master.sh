# Logs in with its sockets in the new directory `$1`, and prints an empty line. When the input
# closes, even during the login, it stops `ssh` and its proxies and removes the directory. The
# master runs no command, so it uses none of sshd's sessions.
#
# The script leaves the client's process tree, as `ssh -f` does, so it survives a kill of that tree.

directory=$1; shift
exec 3<&0
{
    trap '' PIPE
    trap : HUP INT TERM
    mkdir -m 700 "$directory" || exit
    cat <&3 >/dev/null & reader=$!
    exec 3<&-
    {
        # shellcheck disable=SC2015 # the last command handles the failure of any step
        ssh -M -f -N -T -o ControlPersist=no -o ConnectTimeout=10 -o ServerAliveInterval=5 \
            -o ServerAliveCountMax=3 "$@" </dev/null >/dev/null && echo || kill $reader
    } &
    exec 2>/dev/null
    wait $reader
    trap '' HUP INT TERM
    kill -TERM -$$
    wait
    ssh -F /dev/null -S "$directory/socket" -O exit master
    rm -rf "$directory"
} &
