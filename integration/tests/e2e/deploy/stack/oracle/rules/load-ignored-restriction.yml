# Swarm ignores `network_mode`, so the container has a network.
# overlayd refuses: would not restrict the containers
version: "3.9"
services:
  app:
    image: ovt-idle:1
    deploy: {endpoint_mode: dnsrr}
    network_mode: none
