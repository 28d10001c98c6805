# Deletes the records of the images that are gone.
: "${records?}"

ids=$(docker images --all --quiet --no-trunc) || exit
for file in "$records"/sha256:*; do
    case $ids in *"${file##*/}"*) ;; *) rm -f -- "$file" || exit; esac
done
