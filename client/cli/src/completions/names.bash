_overlayd() {
    local names word previous='' words=()
    # Bash splits `--node=h1` into three words.
    for word in "${COMP_WORDS[@]:0:COMP_CWORD}" "${COMP_WORDS[COMP_CWORD]-}"; do
        if [[ $word == [=:@] || $previous == [=:@] ]]; then
            words[${#words[@]} - 1]+=$word
        else
            words+=("$word")
        fi
        previous=$word
    done
    if ! names=$("$1" completions bash -- "${words[@]}" 2>/dev/null); then
        _overlayd_static "$@"
        return
    fi
    COMPREPLY=()
    [[ -z $names ]] || mapfile -t COMPREPLY <<<"$names"
    compopt +o default +o bashdefault 2>/dev/null
    [[ $names != *= ]] || compopt -o nospace 2>/dev/null
    return 0
}
