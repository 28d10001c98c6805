# Prints a line for each path of the input: its SHA-256, `absent`, or `other` for anything but a
# readable file.

# shellcheck disable=SC2016 # the inner shell expands them
xargs -0 sh -c 'for path; do
    if [ ! -e "$path" ]; then echo absent
    elif [ ! -f "$path" ] || ! sha256sum 2>/dev/null <"$path"; then echo other
    fi
done' sh
