services:
  web:
    image: web:1
    read_only: true
    init: true
    user: app
    entrypoint: first
    command: a b
    environment: {A: a, B: b, C: , STATED: first}
    labels: {a: a, b: b}
    dns: 192.0.2.1
    healthcheck: {test: [CMD, a], interval: 5s, retries: 3, timeout: 3s}
    stop_grace_period: 5s
    logging: {driver: local}
    ulimits: {nofile: {soft: 1, hard: 2}, core: 4}
    networks: {a: {aliases: [one]}, b: {aliases: [two]}, c: {aliases: [three]}}
    ports: ["53:53", "53:53/udp", 80, 81]
    volumes: ["/a:/a:ro", "/b:/b"]
    secrets: [{source: key, mode: 0400}]
    deploy:
      replicas: 3
      update_config: {parallelism: 2, delay: 3s}
      restart_policy: {condition: on-failure, max_attempts: 2, delay: 1s}
      placement: {max_replicas_per_node: 2, constraints: [node.role == worker]}
      resources: {limits: {memory: 10M}}
  same-driver: {image: a, ports: [], logging: {options: {a: a, b: b}}}
  other-driver: {image: a, ports: ["82:80"], logging: {driver: local, options: {a: a}}}
networks: {a: {labels: [a=a]}, b: {attachable: true}, c: }
secrets: {key: {external: true}}
