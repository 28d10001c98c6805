# A *hollow* file is larger than 8 MiB, and nine tenths of it are holes. rsync would read those, but
# tar seeks over them.

# Fails on a file system that reports no blocks. tar would take each of its files for one hole.
reports_blocks() {
    ! { head -c 65536 /dev/urandom >/space/blocks; } 2>/dev/null || [ "$(stat -c %b /space/blocks)" != 0 ]
}

# Keeps the hollow files among records that start with find's `%S `.
select_hollow() {
    pattern='^(0 |0\.0|[0-9.]+e-)'
    reports_blocks || pattern='^$'
    grep -azE "$pattern" || [ $? = 1 ]
}
