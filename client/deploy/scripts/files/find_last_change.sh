# Prints the latest `ctime` of the input's paths, in UTC and with nanoseconds.

{ TZ=UTC0 xargs -0 stat -L -c %z -- 2>/dev/null || true; } | LC_ALL=C sort | tail -n 1
