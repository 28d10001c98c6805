# shellcheck shell=sh
# The check before an upgrade, for the Debian package's preinst, the RPM's first scriptlet and `overlayd install`.
# It runs before the new binary is unpacked, and needs only sed and coreutils. Do not use a percent sign: RPM expands it.
# `node upgrade` has the same rules, in client/deploy/src/provision/eligibility.rs.

# Usage: refuse REASON REMEDY
refuse() {
    echo "error: cannot upgrade overlayd: $1" >&2
    echo "  try: $2" >&2
    exit 1
}

# Usage: check_upgrade PROGRAM. Fails if this release cannot replace the running agent, and succeeds if no agent responds.
# It asks with the installed binary, or with PROGRAM if there is none.
check_upgrade() (
    # Every installation links the netavark plugin to its binary.
    program=$(readlink -e /usr/lib/netavark/overlayd-netavark) || program=$1
    unset OVERLAYD_HOST
    # Only the agent reads the configuration. The value may have quotes, and a comment after it.
    socket=$(sed -En "s|^run_dir[[:space:]]*:[[:space:]]*[\"']?([^\"'#]*[^\"'#[:space:]]).*|\1/api.sock|p" \
        "${OVERLAYD_CONFIG:-/etc/overlayd/config.yaml}" 2>/dev/null) || true
    if [ -S "$socket" ]; then export OVERLAYD_SOCKET="${OVERLAYD_SOCKET:-$socket}"; fi
    # Not every binary has --local.
    status=$(timeout 30 "$program" status --json --local 2>/dev/null || timeout 30 "$program" status --json 2>/dev/null) || exit 0
    # The JSON has one field on each line, and two spaces for each level of nesting.
    version=$(echo "$status" | sed -n 's/^  "version": "\(.*\)",$/\1/p')
    level=$(echo "$status" | sed -n '/^  "cluster": {/,/^  }/s/^    "level": \([0-9]*\).*/\1/p')
    raise="upgrade every host to 0.5.0, then run \`overlayd cluster raise-level\` on a manager"

    case $version in
    0.[0-4].*) refuse "the agent runs $version, and this release needs 0.5.0 at protocol level 6" "$raise" ;;
    esac
    if [ "${level:-6}" -lt 6 ]; then
        refuse "the cluster is at protocol level $level, and this release needs level 6" "$raise"
    fi
    # The problem does not name the keeper's version. Beside a later agent, the keeper is from 0.5.0 at the earliest.
    case $version:$status in
    0.5.*'"code": "keeper_version"'*)
        refuse "the agent reports keeper_version, so its keeper may be from before 0.5.0" \
            "run \`systemctl restart overlayd-keeper\`, which interrupts DNS for about a second"
        ;;
    esac
)
