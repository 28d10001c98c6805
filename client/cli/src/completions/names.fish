
function __fish_overlayd_names
    set -l words (commandline -opc)
    set -l current (commandline -ct)
    $words[1] completions fish -- $words "$current" 2>/dev/null
end

complete -c overlayd -n '__fish_overlayd_names >/dev/null' -f -a '(__fish_overlayd_names)'
complete -c overlayd -n '__fish_overlayd_names >/dev/null' -x -a '(__fish_overlayd_names)' FLAGS
