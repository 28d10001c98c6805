# Adds the user who ran `sudo` to the groups of the agent and of Docker.

[ "${SUDO_UID:-0}" != 0 ] || exit 0
for group in overlayd docker; do
    case " $(id -nG "$SUDO_USER") " in *" $group "*) continue; esac
    getent group $group >/dev/null || continue
    change usermod -aG $group "$SUDO_USER"
    echo $group
done
