#!/bin/sh
# Starts Docker and sshd as units of a test machine. /mnt has their programs.
#   $1  the address to listen on
#   $2  the public key that logs in as root
#   $3  the directory with the files of the image
set -e
mkdir -p /etc/docker /run/sshd
mount -t tmpfs -o mode=700 none /root
install -D /mnt/docker-compose /usr/local/lib/docker/cli-plugins/docker-compose
# Overlay filesystems do not nest.
echo '{"storage-driver": "vfs", "data-root": "/var/lib/ovt-docker"}' >/etc/docker/daemon.json
systemctl start dbus docker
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
systemd-run --unit ovt-sshd --service-type notify --setenv "LD_LIBRARY_PATH=$(echo /mnt/sshd/usr/lib/*-linux-*)" \
    /mnt/sshd/usr/sbin/sshd -D -f /root/sshd_config
