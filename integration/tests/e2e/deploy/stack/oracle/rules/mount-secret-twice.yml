# Swarm gives all mounts of a secret the mode of one of them, which Docker's CLI picks at random. overlayd gives each its own.
# swarm sometimes: app mount /run/secrets/password ro 400 0:0 pa$word|
# swarm sometimes: app mount /run/secrets/second ro 400 0:0 pa$word|
# swarm sometimes: app mount /run/secrets/password ro 444 0:0 pa$word|
# swarm sometimes: app mount /run/secrets/second ro 444 0:0 pa$word|
# overlayd: app mount /run/secrets/password ro 444 0:0 pa$word|
# overlayd: app mount /run/secrets/second ro 400 0:0 pa$word|
version: "3.9"
services:
  app:
    image: ovt-idle:1
    deploy: {endpoint_mode: dnsrr}
    secrets: [password, {source: password, target: second, mode: 0400}]
secrets:
  password: {external: true}
