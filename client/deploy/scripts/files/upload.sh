# Unpacks the input in a private directory.
: "${directory?}"

umask 077
mkdir -p "$directory" && cd "$directory" && tar -xpf - --numeric-owner
