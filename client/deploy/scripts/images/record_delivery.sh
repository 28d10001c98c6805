# Adds a name to the record of a delivered image.
: "${records?}" "${image?}" "${name?}" "${is_new?}"

private "$records"
[ "$is_new" = true ] || [ -f "$records/$image" ] || exit 0
grep -qsxF -e "$name" "$records/$image" ||
    { mkdir -p -- "$records" && printf '%s\n' "$name" >>"$records/$image"; }
