# Prints the delivered images, and those that containers and snapshots use.
: "${records?}" "${projects?}"

for file in "$records"/sha256:*; do
    [ ! -f "$file" ] || awk -v id="${file##*/}" '{ print "delivered", id, $0 }' "$file" || exit
done
for file in "$projects"/*/parked/*; do
    [ ! -f "$file" ] || awk -v RS='"' '/^sha256:[0-9a-f]+$/ { print "used", $0 }' "$file" || exit
done
for _ in 1 2 3 4 5; do
    ids=$(docker ps -aq) || exit
    # shellcheck disable=SC2086 # one argument for each ID
    if [ -z "$ids" ] || docker container inspect -f 'used {{.Image}}' $ids; then exit 0; fi
done
exit 1
