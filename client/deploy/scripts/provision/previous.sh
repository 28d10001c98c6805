# Precedes the scripts that use the previous binary, which is a hard link beside the installed one.
#
# Its name has the cluster's protocol level and the version that replaces it. It is ignored once
# either has changed, because it may then be unable to run. `previous` is empty if there is none.
: "${level?}"

binary=$(command -v overlayd) && binary=$(readlink -f "$binary") || binary=/usr/bin/overlayd
stem=${binary%/*}/.overlayd-previous
version=$("$binary" --version 2>/dev/null | cut -d ' ' -f 2)
previous=
for candidate in "$stem.$level".*; do
    # A broken binary prints no version.
    [ -z "$version" ] || [ "$candidate" = "$stem.$level.$version" ] || continue
    # shellcheck disable=SC2034 # the following script uses it
    [ ! -e "$candidate" ] || previous=$candidate
done
discard_previous() { rm -f "$stem".*; }
