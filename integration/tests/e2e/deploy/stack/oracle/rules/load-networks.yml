# A network's name has the stack's prefix, unless it is stated.
# both: app network load-networks_back
# both: app network ovt-front
version: "3.9"
services:
  app:
    image: ovt-idle:1
    deploy: {endpoint_mode: dnsrr}
    networks: [front, back]
networks:
  front: {name: ovt-front, driver: overlay, attachable: true}
  back: {internal: true}
