# An external secret must exist.
# both refuse: absent
version: "3.9"
services:
  app:
    image: ovt-idle:1
    deploy: {endpoint_mode: dnsrr}
    secrets: [absent]
secrets:
  absent: {external: true}
