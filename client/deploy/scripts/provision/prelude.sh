# Precedes each script that runs `overlayd`. The plugin's link finds an installation with any prefix.
#
# `change` runs a command to its end even if the connection drops, and holds the lock meanwhile.

unset OVERLAYD_HOST OVERLAYD_TOKEN OVERLAYD_TOKEN_FILE
PATH=$PATH:/usr/local/sbin:/usr/local/bin:/usr/sbin:/sbin
if installed=$(readlink /usr/lib/netavark/overlayd-netavark); then PATH=$PATH:${installed%/*}; fi
lock=/run/overlayd-provision.lock
fail() { printf '%s\n' "$1" >&2; exit 1; }
# shellcheck disable=SC2015 # the last command handles the failure of any step
change() { (umask 077; : >>$lock) && log=$(flock -o $lock "$@" 2>&1) || fail "$log"; }
