# Describes the host's copy of a relative mount in three parts: a line with `missing`, `empty` or
# `content`; a line with its inode and its time of birth, if known; and the file `record`.
: "${path?}" "${record?}"

if missing "$path"; then echo missing
elif [ -f "$path" ] && [ ! -s "$path" ]; then echo empty
elif [ -d "$path" ] && names=$(ls -A -- "$path" 2>/dev/null) && [ -z "$names" ]; then echo empty
else echo content
fi
stat -L -c '%i %W' -- "$path" 2>/dev/null || echo
[ ! -e "$record" ] || cat -- "$record"
