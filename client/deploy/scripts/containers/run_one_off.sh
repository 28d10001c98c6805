# Runs `compose run` with the file that `guard_one_off.sh` has saved.
: "${compose?}" "${project?}" "${base?}" "${directory?}"

file=$directory/compose.json
command exec 8<"$file" && flock -s 8 || exit 125
unset COMPOSE_REMOVE_ORPHANS
COMPOSE_IGNORE_ORPHANS=1 $compose -p "$project" --project-directory "$base" --env-file /dev/null \
    -f "$file" run --rm --no-deps "$@"
