# The slot of a global service is its node's ID.
# both: app env SLOT=<node>
version: "3.9"
services:
  app:
    image: ovt-idle:1
    deploy: {endpoint_mode: dnsrr, mode: global}
    environment: ["SLOT={{.Task.Slot}}"]
