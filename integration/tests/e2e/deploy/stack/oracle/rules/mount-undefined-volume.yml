# A named volume must be declared.
# both refuse: absent
version: "3.9"
services:
  app:
    image: ovt-idle:1
    deploy: {endpoint_mode: dnsrr}
    volumes: ["absent:/data"]
