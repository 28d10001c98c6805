# Nothing for overlayd here, and nothing wrong either.
name: ""
services:
  plex:
    image: plex
    network_mode: host
    ports: ["32400:32400"]
