# A required variable must have a value.
# both refuse: set the tag
version: "3.9"
services:
  app:
    image: ovt-idle:1
    deploy: {endpoint_mode: dnsrr}
    environment: ["TAG=${EMPTY:?set the tag}"]
