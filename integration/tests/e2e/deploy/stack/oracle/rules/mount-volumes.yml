# A volume's name has the stack's prefix, unless it is stated or external.
# both: app Volume.Name=mount-volumes_plain at /plain
# both: app Volume.Name=ovt-external at /external
# both: app Volume.Name=<anonymous> at /anonymous
version: "3.9"
services:
  app:
    image: ovt-idle:1
    deploy: {endpoint_mode: dnsrr}
    volumes: ["plain:/plain", "named:/named:ro", "old:/external", /anonymous]
volumes:
  plain:
  named: {name: ovt-named}
  old: {external: {name: ovt-external}}
