# Swarm creates an external volume that is missing. overlayd does not start a service on it.
# overlayd refuses: ovt-absent
version: "3.9"
services:
  app:
    image: ovt-idle:1
    deploy: {endpoint_mode: dnsrr}
    volumes: ["ovt-absent:/data"]
volumes:
  ovt-absent: {external: true}
