# Prints the latest `ctime` of the input's paths, in UTC and with nanoseconds.
# An NFS client reports a file's cached attributes until it is opened.

# shellcheck disable=SC2016 # the inner shell expands them
{ TZ=UTC0 xargs -0 sh -c 'for path; do
    [ ! -f "$path" ] || true <"$path"
done
stat -L -c %z -- "$@"' sh 2>/dev/null || true; } | LC_ALL=C sort | tail -n 1
