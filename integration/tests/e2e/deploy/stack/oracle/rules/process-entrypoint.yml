# An entrypoint drops the image's command.
# both: app Config.Entrypoint=["idle","own entrypoint"]
version: "3.9"
services:
  app:
    image: ovt-idle:1
    deploy: {endpoint_mode: dnsrr}
    entrypoint: idle "own entrypoint"
