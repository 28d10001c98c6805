# Prints `shared` if the user can use the directory `shared` below `root`, or `denied`. It then
# brings the state from `personal` there, except for what containers mount. A file that cannot be
# copied stays for the next command.
#
# It also prints `data` if the project has data in `personal`.
: "${root?}" "${shared?}" "${personal?}" "${project?}"

[ -d "$root" ] || exit 0
umask 007
mkdir -p -- "$shared" 2>/dev/null
if [ ! -w "$shared" ]; then echo denied; exit; fi
echo shared
cd -- "$personal" 2>/dev/null || exit 0
find "./$project/data" -mindepth 1 ! -path "./$project/data/project" 2>/dev/null | grep -q . &&
    echo data

# `store FILE COMMAND...` replaces the shared FILE with the output of the command.
store() {
    target=$shared/$1; shift
    partial=$target.$$.partial
    mkdir -p -- "${target%/*}" && "$@" >"$partial" && sync "$partial" &&
        mv -f "$partial" "$target" && sync "${target%/*}" && return
    rm -f "$partial"
    return 1
}

for file in ./*/releases/* ./.store/releases/* ./*/jobs/keys ./*/parked/* ./*/parked/.[!.]* \
    ./*/logs/* ./.delivered/* ./.images/*; do
    [ -f "$file" ] || continue
    case $file in *.partial) continue; esac
    if [ ! -e "$shared/$file" ]; then
        store "$file" cat "$file" || continue
    else
        case $file in
            */jobs/keys | ./.delivered/*)
                ! grep -qvxFf "$shared/$file" "$file" ||
                    store "$file" sort -u "$file" "$shared/$file" || continue ;;
            # One of two different copies is damaged, so both stay.
            */releases/*) cmp -s "$file" "$shared/$file" || continue
        esac
    fi
    rm -f "$file"
done
