# A variable can supply a number or a Boolean.
# both: app#2 HostConfig.ReadonlyRootfs=true
version: "3.9"
services:
  app:
    image: ovt-idle:1
    deploy: {endpoint_mode: dnsrr, replicas: $TWO}
    read_only: ${UNSET:-yes}
    tty: ${UNSET:-off}
    ulimits: {nofile: "${TWO}000"}
