# Slots count from 1, and can name a host and a volume.
# both: app Config.Hostname=app-1
# both: app#2 env WHO=common-slots_app.2
# both: app#2 Volume.Name=ovt-data-2 at /data
version: "3.9"
services:
  app:
    image: ovt-idle:1
    deploy: {endpoint_mode: dnsrr, replicas: 2}
    hostname: "app-{{.Task.Slot}}"
    environment: ["WHO={{.Service.Name}}.{{ .Task.Slot }}"]
    volumes: ["data:/data"]
volumes:
  data: {name: "ovt-data-{{.Task.Slot}}"}
