#!/bin/bash
# Merges the platforms' parts of a release, and publishes them on GitHub. See --help.
set -euo pipefail

usage() {
    cat <<'END'
Verifies the directories that deploy/release.sh wrote, merges their checksums, and creates the
GitHub release of a pushed tag with gh. A tag with a dash, such as v1.0.0-rc.1, is a pre-release.

Usage: deploy/publish.sh [OPTIONS] TAG DIRECTORY...

Options:
  --dry-run    Print the merged SHA256SUMS, and publish nothing
  -h, --help   Print help
END
}

fail() {
    printf 'error: %s\n  try: %s\n' "$1" "$2" >&2
    exit 1
}

# Usage: add_part DIRECTORY. Adds the files that its SHA256SUMS lists to $assets and $index.
add_part() {
    local checksum name
    (cd "$1" && sha256sum --check --strict --quiet SHA256SUMS >&2) ||
        fail "$1 does not match its SHA256SUMS" "build it again with deploy/release.sh"
    while read -r checksum name || [ -n "$name" ]; do
        case $name in
        overlayd_"$version"_*.deb | overlayd-"$version"-1.*.rpm | overlayd-"$version"-linux-*.tar.gz) ;;
        overlayd-client-"$version"-linux-*.tar.gz | overlayd-client-"$version"-macos-*.tar.gz) ;;
        *) fail "$1/$name is not a file of $tag" "deploy/release.sh --tag $tag" ;;
        esac
        if grep -qF "  $name" "$index"; then fail "two directories have $name" "name each platform once"; fi
        echo "$checksum  $name" >>"$index"
        assets+=("$1/$name")
    done <"$1/SHA256SUMS"
}

dry_run='' positional=() assets=()
for argument in "$@"; do
    case $argument in
    --dry-run) dry_run=yes ;;
    -h | --help) usage && exit ;;
    -*) fail "there is no option $argument" "$0 --help" ;;
    *) positional+=("$argument") ;;
    esac
done
[[ ${#positional[@]} -ge 2 && ${positional[0]} == v* ]] ||
    fail "expected a tag, such as v1.0.0, and at least one directory" "$0 --help"
tag=${positional[0]}
version=${tag#v}

staging=$(mktemp -d)
trap 'rm -rf "$staging"' EXIT
index=$staging/SHA256SUMS
touch "$index"
for part in "${positional[@]:1}"; do add_part "$part"; done
if [ -n "$dry_run" ]; then
    cat "$index"
    exit
fi

options=(--verify-tag --title "overlayd $version")
options+=(--notes "CHANGELOG.md lists the changes, and docs/guides/install.md has the installation steps.")
if [[ $version == *-* ]]; then options+=(--prerelease); fi
gh release create "$tag" "${options[@]}" "${assets[@]}" "$index"
