# Limits reach the container. Reservations only affect its placement.
# both: app HostConfig.Memory=67108864
# both: app HostConfig.NanoCpus=500000000
version: "3.9"
services:
  app:
    image: ovt-idle:1
    ulimits: {nofile: {soft: 1000, hard: 2000}, core: 1}
    sysctls: {net.core.somaxconn: 512}
    deploy:
      endpoint_mode: dnsrr
      resources:
        limits: {cpus: "0.5", memory: 64M, pids: 50}
        reservations: {cpus: "0.1", memory: 32M}
