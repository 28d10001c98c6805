# The external network `host` is the host's network stack.
# both: app network host
version: "3.9"
services:
  app:
    image: ovt-idle:1
    deploy: {endpoint_mode: dnsrr}
    hostname: app
    networks: [outside]
networks:
  outside: {external: true, name: host}
