# shellcheck shell=bash
# Sourced. Unpacks packages of another Debian suite without installing them.

# Prints the Debian mirror from this machine's apt configuration. The second query works before the first `apt-get update`.
debian_mirror() {
    # shellcheck disable=SC2016 # apt expands the format
    local query=(apt-get indextargets --format '$(REPO_URI)' 'Component: main')
    {
        "${query[@]}" 'Origin: Debian' 'Label: Debian'
        "${query[@]}" --no-release-info "Release: $(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)"
    } | sed -n 1p
}

# Usage: unpack_debian SUITE DIRECTORY [--with-libraries] PACKAGE...
# The directory appears only when it is complete. Concurrent callers wait for the first.
unpack_debian() (
    set -euo pipefail
    suite=$1 directory=$2
    shift 2
    mkdir -p "$(dirname "$directory")"
    exec 9>"$directory.lock"
    flock 9
    if [ -d "$directory" ]; then exit; fi

    mirror=$(debian_mirror)
    if [ -z "$mirror" ]; then
        echo "cannot download $*: apt's sources name no Debian mirror. Add one, and run apt-get update." >&2
        exit 1
    fi
    work=$(mktemp -d "$directory.XXXXXX")
    trap 'rm -rf "$work"' EXIT
    cd "$work"
    mkdir -p lists/partial cache/archives/partial
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $suite main" >sources.list
    apt=(apt-get -qq -o Dir::Etc::SourceList="$work/sources.list" -o Dir::Etc::SourceParts=/dev/null -o Dir::State::Lists="$work/lists"
        -o Dir::Cache="$work/cache" -o APT::Sandbox::User=root -o Acquire::Languages=none -o Acquire::Retries=3)
    "${apt[@]}" update --error-on=any
    if [ "$1" = --with-libraries ]; then
        shift
        # With an empty status, apt downloads all dependencies, including the C library.
        "${apt[@]}" -o Dir::State::status=/dev/null install --download-only --no-install-recommends "$@"
        for package in "${@/%/_}" lib; do mv cache/archives/"$package"*.deb .; done
    else
        "${apt[@]}" download "$@"
    fi
    for package in ./*.deb; do dpkg-deb -x "$package" root; done
    mv root "$directory"
)
