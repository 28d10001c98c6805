# Requires the programs that a deployment runs, and prints one fact about the host on each line.

for program in docker awk flock tar timeout; do
    command -v $program >/dev/null || { echo "$program is not in PATH" >&2; exit 1; }
done
server=$(docker --version && docker version --format '{{json .Server}}') || exit
case $server in *[Pp]odman*) echo "Podman is not supported" >&2; exit 1; esac
id -u; printf '%s\n' "${SUDO_USER:-$(id -un 2>/dev/null)}"; uname -n; uname -m
printf '%s\n' "${HOME:-$(getent passwd "$(id -u)" | cut -d: -f6)}"
# The magic number of each enabled binfmt_misc handler.
handlers=/proc/sys/fs/binfmt_misc
if [ "$(cat $handlers/status 2>/dev/null)" = enabled ]; then
    cat $handlers/* 2>/dev/null |
        awk '/^(en|dis)abled$/ { state = $1 } state == "enabled" && $1 == "magic" { print $2 }'
fi
