# Prints the first MiB of the first argument that is a readable file.
for path; do
    if [ -f "$path" ] && [ -r "$path" ]; then exec head -c 1048576 -- "$path"; fi
done
