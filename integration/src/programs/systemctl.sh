#!/bin/sh
# A stand-in for systemctl that runs the ExecStart of overlayd.service. It ignores the other units:
# an agent without systemd starts its own keeper.
set -eu
unit=/etc/systemd/system/overlayd.service
pid_file=/run/systemd/overlayd.pid

is_active() { [ -f $pid_file ] && kill -0 "$(cat $pid_file)" 2>/dev/null; }

start() {
    if is_active; then return; fi
    command=$(sed -n 's/^ExecStart=//p' $unit)
    env -i -C / PATH="$PATH" setsid sh -c "umask 022; exec $command" </dev/null >>/run/systemd/overlayd.log 2>&1 &
    echo $! >$pid_file
    until "${command%% *}" status --local --json 2>/dev/null | grep '"phase"' | grep -qv '"starting"'; do
        is_active || { echo "Job for overlayd.service failed." >&2 && exit 1; }
        sleep 0.2
    done
}

stop() {
    if is_active; then kill "$(cat $pid_file)"; fi
    while is_active; do sleep 0.1; done
    rm -f $pid_file
}

verb='' agent=''
for word; do
    case $word in
    -*) ;;
    overlayd | overlayd.service | */overlayd.service) agent=$word ;;
    *) verb=${verb:-$word} ;;
    esac
done

case $verb:$agent in
daemon-reload: | start: | stop: | disable:) ;;
enable:/*) ln -sf "$agent" $unit ;;
disable:*) rm $unit ;;
start:*) start ;;
stop:*) stop ;;
restart:?*)
    stop
    start
    ;;
is-active:?*) is_active || exit 3 ;;
show:?*) if is_active; then cat $pid_file; else echo 0; fi ;;
*) echo "the lab's systemctl does not support: $*" >&2 && exit 1 ;;
esac
