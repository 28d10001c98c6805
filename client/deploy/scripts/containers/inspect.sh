# Inspects the listed containers. It retries if one is removed meanwhile, because a partial result
# could also mean that Docker has failed.
: "${project?}" "${service?}"

for _ in 1 2 3 4 5; do
    ids=$(list "$project" "$service") || exit
    if [ -z "$ids" ]; then echo '[]'; exit; fi
    # shellcheck disable=SC2086 # one argument for each ID
    if json=$(docker container inspect $ids); then printf '%s' "$json"; exit; fi
done
exit 1
