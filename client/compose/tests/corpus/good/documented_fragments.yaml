# Anchors, merge keys, extension fields, extends.
x-common: &common
  restart: always
  stop_grace_period: 30s
  networks: &nets
    inner:
      aliases: [one]
x-health: &health
  interval: 5s
  timeout: 2s
services:
  base:
    <<: *common
    healthcheck:
      <<: *health
      test: [CMD, check]
      timeout: 1s
    expose: [80]
  derived:
    extends: base
    networks: !override
      inner:
    expose: [81]
  derived_again:
    extends: {service: derived}
    labels: {level: "3"}
networks:
  inner:
x-anything: {at: [all, $$, "${not} a template here"]}
