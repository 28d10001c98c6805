# Prints when a path of the input was last created or written, or 0 if that is unknown.
# `ctime` also changes with the owner and the mode, so it only bounds an `mtime` from another clock.

{ xargs -0 stat -L -c '%W %Z %Y' -- 2>/dev/null || true; } | awk '
    $3 + 0 > $2 + 0 { $3 = $2 }
    $1 + 0 > last { last = $1 + 0 }
    $3 + 0 > last { last = $3 + 0 }
    END { printf "%.0f\n", last }'
