#!/bin/sh
# Starts a Docker container for the service shop_web and a Quadlet for shop_api, in a test machine.
#   $1  the directory with the files of their image
set -e
# These settings suit a machine that is itself a container.
rm -rf /var/lib/docker /var/lib/containers
mkdir -p /etc/docker /etc/containers/systemd
echo '{"storage-driver": "vfs"}' >/etc/docker/daemon.json
cat >/etc/containers/storage.conf <<END
[storage]
driver = "vfs"
graphroot = "/var/lib/containers/storage"
runroot = "/run/containers/storage"
END
cat >/etc/containers/containers.conf <<END
[containers]
default_ulimits = ["nofile=1024:1024", "nproc=1024:1024"]
pids_limit = 0
[network]
network_backend = "netavark"
END
systemctl add-wants multi-user.target dbus.service docker.service
systemctl start dbus docker

tar -C "$1" -cf /tmp/image.tar .
docker import /tmp/image.tar image
until docker network inspect app >/dev/null 2>&1; do sleep 1; done
docker run --detach --name web --restart always --stop-signal KILL --network app \
    --label overlayd.service=shop_web image httpd -f -h /www

podman import --quiet /tmp/image.tar image
podman network create --driver overlayd-netavark app
cat >/etc/containers/systemd/api.container <<END
[Container]
Image=localhost/image
Exec=httpd -f -h /www
Network=app:service=shop_api
PublishPort=8082:80
StopSignal=KILL

[Install]
WantedBy=multi-user.target
END
systemctl daemon-reload
systemctl start api || { journalctl --unit api >&2; exit 1; }
