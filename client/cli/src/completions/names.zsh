_overlayd() {
    local names
    if ! names=$(${(Q)words[1]} completions zsh -- "${(@Q)words[1,CURRENT-1]}" "$PREFIX" 2>/dev/null); then
        _overlayd_static "$@"
    elif [[ $names == *= ]]; then
        compadd -Q -S '' -- ${(f)names}
    else
        compadd -Q -- ${(f)names}
    fi
}
