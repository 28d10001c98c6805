# Prints a part of a saved release.
: "${directory?}" "${digest?}" "${part?}"

file=$directory/$digest
case $part in
    Manifest) head -n 1 -- "$file" ;;
    Summary) head -n 1 -- "$file" && tail -n +2 -- "$file" | sha256sum ;;
    Whole) cat -- "$file" ;;
    *) exit 2 ;;
esac
