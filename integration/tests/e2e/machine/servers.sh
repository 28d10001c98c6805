#!/bin/sh
# Starts Docker and sshd as units of a test machine, now and at each boot. /mnt has their programs.
#   $1  the address to listen on
#   $2  the public key that logs in as root
#   $3  the directory with the files of the image
set -e
mkdir -p /etc/docker
# An empty home directory hides that of the real machine.
mkdir -m 700 /var/lib/ovt-home
cat >/etc/systemd/system/root.mount <<END
[Mount]
What=/var/lib/ovt-home
Where=/root
Options=bind
END
install -D /mnt/docker-compose /usr/local/lib/docker/cli-plugins/docker-compose
# Overlay filesystems do not nest.
echo '{"storage-driver": "vfs", "data-root": "/var/lib/ovt-docker"}' >/etc/docker/daemon.json
systemctl start root.mount dbus docker
tar -C "$3" -c . | /usr/bin/docker import - image

getent passwd sshd || useradd --system sshd
usermod --password '*' root
ssh-keygen -q -t ed25519 -N '' -f /root/host_key
echo "$2" >/root/authorized_keys
cat >/root/sshd_config <<END
ListenAddress $1
HostKey /root/host_key
AuthorizedKeysFile /root/authorized_keys
AuthenticationMethods publickey
SetEnv PATH=/usr/bin:/bin
END
cat >/etc/systemd/system/ovt-sshd.service <<END
[Unit]
RequiresMountsFor=/root

[Service]
Type=notify
RuntimeDirectory=sshd
Environment=LD_LIBRARY_PATH=$(echo /mnt/sshd/usr/lib/*-linux-*)
ExecStart=/mnt/sshd/usr/sbin/sshd -D -f /root/sshd_config
END
systemctl add-wants multi-user.target dbus.service docker.service ovt-sshd.service
systemctl start ovt-sshd
