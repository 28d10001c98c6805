# Runs Compose on the user's files. When the input closes, the process group is killed.
: "${compose_task?}" "${program?}" "${input_bytes?}"

# BSD's `head` refuses a count of 0.
input=$([ "$input_bytes" = 0 ] || head -c "$input_bytes"; echo .)
exec 3<&0
{ cat <&3; kill -KILL -$$; } >/dev/null 2>&1 &
compose() { printf %s "${input%.}" | $program "$@" 3<&-; }
case $compose_task in
    Config) compose "$@" --format json ;;
    ConfigAsYaml) compose "$@" ;;
    Hashes) compose -p "$1" --env-file /dev/null --profile '*' -f - config --hash '*' ;;
    Build) compose "$@" 2>&1 ;;
    *) exit 2 ;;
esac
