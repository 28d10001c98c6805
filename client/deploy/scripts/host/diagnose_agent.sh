# Prints `denied`, `stopped` or `running`, because sshd gives one reason for all refusals.
: "${socket?}"

unset OVERLAYD_HOST
echo
nearest=$socket
while [ ! -e "$nearest" ] && [ "$nearest" != . ]; do nearest=$(dirname -- "$nearest"); done
if [ -d "$nearest" ] && [ ! -x "$nearest" ]; then echo denied
elif [ -S "$socket" ] && [ ! -w "$socket" ]; then echo denied
elif [ ! -S "$socket" ]; then echo stopped
elif overlayd --socket "$socket" node ls 2>&1 | grep -q 'agent is not running'; then echo stopped
else echo running
fi
