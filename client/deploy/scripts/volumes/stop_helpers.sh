# Removes the project's helper containers, which ends every copy that they run.
: "${project?}"

helper_label=io.overlayd.move=$project
helper_image=overlayd-move:$project
attempts=40
while ids=$(docker ps -aq -f "label=$helper_label") || exit; [ -n "$ids" ]; do
    # shellcheck disable=SC2086 # one argument for each ID
    error=$(docker rm -f --volumes $ids 2>&1) || sleep 0.25
    if [ $((attempts -= 1)) = 0 ]; then echo "$error"; exit 1; fi
done
docker rmi "$helper_image" >/dev/null 2>&1 || true
