# A volume's labels and options can have templates. `nocopy` hides the image's files.
# both: app Volume.Options.o=size=1m at /seeded
# both: app Volume.Labels.owner=mount-volume-options_app at /seeded
version: "3.9"
services:
  app:
    image: ovt-idle:1
    deploy: {endpoint_mode: dnsrr}
    volumes: [{type: volume, source: data, target: /seeded, volume: {nocopy: true}}]
volumes:
  data:
    driver_opts: {type: tmpfs, device: tmpfs, o: "size={{.Task.Slot}}m"}
    labels: {owner: "{{.Service.Name}}"}
