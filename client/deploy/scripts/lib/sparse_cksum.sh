# Computes what `cksum FILE` prints, without reading the file's holes. The result therefore does not
# depend on where a file system has holes.
#
# A CRC is the remainder of a polynomial division, so the CRCs of the parts add up to that of the
# whole. Each is first multiplied by x^8 for every byte that follows its part.

# Sets `product` to $1 * $2, modulo the polynomial of cksum.
multiply() {
    product=0 bit=32
    while [ $((bit -= 1)) -ge 0 ]; do
        product=$((product << 1 ^ (product >> 31) * 0x104c11db7 ^ ($2 >> bit & 1) * $1))
    done
}

# Sets `crc` to what it becomes after $1 zero bytes.
append_zeros() {
    rest=$1
    for power in $powers; do
        [ "$rest" != 0 ] || break
        [ $((rest & 1)) = 0 ] || { multiply "$crc" "$power"; crc=$product; }
        rest=$((rest >> 1))
    done
}

# cksum appends the length $1 to its input. This sets `suffix_crc` and `suffix_bytes` for those bytes.
length_suffix() {
    suffix_crc=0 suffix_bytes=0 rest=$1
    while [ "$rest" != 0 ]; do
        multiply $((suffix_crc ^ (rest & 255) << 24)) 256
        suffix_crc=$product suffix_bytes=$((suffix_bytes + 1)) rest=$((rest >> 8))
    done
}

# Prints OFFSET:LENGTH for each part that has data, from the header of a sparse archive.
# Reading a gap below 8 MiB is faster than starting the programs for another part.
data_parts() {
    tar -cf - --format=posix --sparse --sparse-version=0.0 --pax-option=exthdr.name=x --no-unquote \
        -- "$1" 2>/dev/null |
        sed -nE '/ (path|.time)=/q; s/^[0-9]+ GNU.sparse.(offset|numbytes)=//p' | {
        start=0 end=0 has_map=false
        while read -r offset && read -r length; do
            has_map=true
            [ "$length" != 0 ] || continue
            [ $((offset - end)) -lt 8388608 ] || { echo "$start:$((end - start))"; start=$offset; }
            end=$((offset + length))
        done
        [ $has_map = true ] || end=$size
        echo "$start:$((end - start))"
    }
}

sparse_cksum() {
    if [ -z "${powers-}" ]; then
        # x^8, x^16, x^32 and so on.
        product=256
        for _ in $(seq 63); do powers="${powers-} $product"; multiply "$product" "$product"; done
    fi
    size=$(stat -c %s -- "$1") || return
    length_suffix "$size"
    total=$suffix_crc padded_size=$((size + suffix_bytes))
    for range in $(data_parts "$1"); do
        offset=${range%:*} length=${range#*:}
        [ "$length" != 0 ] || continue
        part=$(dd if="$1" bs=256K iflag=skip_bytes,count_bytes skip="$offset" count="$length" status=none | cksum)
        [ "${part#* }" = "$length" ] || return
        length_suffix "$length"
        crc=$((${part% *} ^ 0xffffffff ^ suffix_crc))
        append_zeros $((padded_size - offset - length - suffix_bytes))
        total=$((total ^ crc))
    done
    printf '%s %s %s\n' $((total ^ 0xffffffff)) "$size" "$1"
}
