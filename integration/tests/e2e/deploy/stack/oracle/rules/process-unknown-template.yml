# An unknown field is an error.
# both refuse: hostname
version: "3.9"
services:
  app:
    image: ovt-idle:1
    deploy: {endpoint_mode: dnsrr}
    hostname: "{{.Task.Colour}}"
