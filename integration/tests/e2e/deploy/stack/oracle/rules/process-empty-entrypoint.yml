# An empty entrypoint or command leaves the image's.
# both: app Config.Entrypoint=["idle","image-entrypoint"]
# both: app Config.Cmd=["image-command"]
version: "3.9"
services:
  app:
    image: ovt-idle:1
    deploy: {endpoint_mode: dnsrr}
    entrypoint: []
    command: ""
