# Prints the line that `ssh "$@"` would add to `known_hosts`. It offers no credentials.

directory=$(mktemp -d /tmp/overlayd-ssh-XXXXXX) || exit
trap 'rm -rf "$directory"' EXIT
trap '' PIPE
export SSH_ASKPASS="${SSH_ASKPASS:-false}" SSH_ASKPASS_REQUIRE=force
ssh -n -T -a -x -o UserKnownHostsFile="$directory/keys" -o StrictHostKeyChecking=accept-new \
    -o PreferredAuthentications=none -o BatchMode=yes -o CheckHostIP=no -o UpdateHostKeys=no \
    -o ControlPath=none -o ClearAllForwardings=yes -o RemoteCommand=none -o ConnectTimeout=10 \
    "$@" true >/dev/null
cat "$directory/keys" 2>/dev/null
