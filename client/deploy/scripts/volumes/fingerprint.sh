# Prints a digest of the volumes, once they are on the disk. It covers names, types, modes, owners,
# times, links, device numbers, extended attributes, ACLs and contents, and nothing that depends on
# the file system. A CRC finds accidental damage, and is several times as fast as a hash.
: "${time_decimals?}" "${local_attributes?}"

# Ends the script from within a pipeline.
abort() { kill $$; exit 1; }
sorted() { sort -z "$@" || abort; }

# Prints the large files with at least 32 MiB of holes if $1 is 1, and the others if it is 0. Smaller
# holes are faster to read than to find. Each name is on one line, in the notation of `printf %b`.
large_files() {
    sed -z 's/\\/\\\\/g; s/\n/\\n/g' /tmp/large | tr '\0' '\n' | awk -v wanted="$1" -v can_skip="$can_skip_holes" '
        (can_skip && $1 - $2 * 512 >= 33554432) == wanted { sub(/^[0-9]+ [0-9]+ /, ""); print }'
}

contents() {
    can_skip_holes=0
    ! reports_blocks || can_skip_holes=1
    { cat /tmp/small; large_files 0 | while IFS= read -r name; do printf '%b\0' "$name"; done; } |
        xargs -0r cksum || abort
    large_files 1 | while IFS= read -r name; do
        name=$(printf '%b/' "$name")
        sparse_cksum "${name%/}" || abort
    done
}

# Prints each further name of an inode after its first one. tar does not link pipes and devices.
hard_links() {
    sorted -t ' ' -k 2 /tmp/links | tr '\n\0' '\1\n' |
        awk '{ name = substr($0, length($1) + 2); if ($1 in first) print first[$1], name; else first[$1] = name }'
}

# Prints the attributes in an archive, each line after the number of its file. A random mark
# delimits the headers, because the contents may be archives too.
attribute_values() {
    tar_with_attributes -cf - --format=posix --no-recursion --hard-dereference \
        --pax-option="exthdr.name=begin$mark,comment:=end$mark" "$@" | head -c "$limit" |
        sed -n "/begin$mark/,/end$mark/ { /end$mark/d; s/.*begin$mark.*/file/; l 0; }" |
        awk -v skipped="^[0-9]+ SCHILY.xattr.($(echo "$local_attributes" | tr ' ' '|'))" '
            $0 == "file$" { number++; is_wanted = 0 }
            /^[0-9]+ SCHILY.xattr./ { is_wanted = $0 !~ skipped }
            is_wanted { print number, $0 }' | sort
}

# tar is the only program for this that every host has. It reads no contents for /dev/null, and then
# lists the names of the attributes. Only the files that have any are archived for the values.
attributes() {
    mark=$(od -An -N8 -tx8 /dev/urandom | tr -d ' ')
    : >/tmp/small-attributed
    : >/tmp/large-attributed
    { sorted /tmp/names | tar_with_attributes -cvvvf /dev/null --format=posix --no-recursion \
        --hard-dereference --blocking-factor=32768 --quoting-style=c --null -T - || abort; } |
        awk '/^[^ ]/ { entry = $0; size = $3 }
            /^  x: / && entry {
                name = substr(entry, index(entry, "\"") + 1)
                match(name, /^([^"\\]|\\.)*/)
                name = substr(name, 1, RLENGTH)
                gsub(/\\"/, "\"", name)
                print name >(size + 0 > 262144 ? "/tmp/large-attributed" : "/tmp/small-attributed")
                entry = ""
            }' || abort
    cat /tmp/small-attributed /tmp/large-attributed | wc -l
    limit=-0
    attribute_values -T /tmp/small-attributed
    limit=1M
    while IFS= read -r name; do
        attribute_values -- "$name" 2>/dev/null
    done </tmp/large-attributed
}

sync -f -- * & syncing=$!
# FUSE caches the attributes of each name for a second, so a new hard link would look like a copy.
case $(stat -f -c %T /space) in fuse*) sleep 1.1; esac
# A socket is useless without its process, and tar skips it.
find . -mindepth 1 ! -type s -fprint0 /tmp/names \
    -fprintf /tmp/entries "%p %y %m %U %G %Ts %.$((3 + time_decimals))TS %l\\0" \
    \( -type f,l -links +1 -fprintf /tmp/links '%D:%i %p\0' , -type b,c -fprint0 /tmp/devices , \
    -type f \( -size +32M -fprintf /tmp/large '%s %b %p\0' -o -fprint0 /tmp/small \) \) || exit
{
    sorted /tmp/entries
    sorted /tmp/devices | xargs -0r stat -c '%t %T' || abort
    hard_links
    attributes
    contents | { sort || abort; }
} | sha256sum && wait $syncing
