# Puts the previous binary back, and restarts the agent. It does nothing if that binary is in place.
#
# The rename works on a full disk. The units and the man pages follow if they can be written.
# `--destdir` lets `install` replace the files of a package too.
: "${binary?}" "${previous?}"

[ -e "$previous" ] || exit 0
if [ "$(stat -c %i "$previous")" = "$(stat -c %i "$binary")" ]; then
    exit 0
fi
# shellcheck disable=SC2016 # the inner shell expands them
change sh -c '
    mv -f "$1" "$2" || exit
    "$2" install --destdir /
    systemctl daemon-reload
    systemctl restart overlayd.service
' sh "$previous" "$binary"
