services:
  web:
    image: web:2
    read_only: false
    init: false
    user: ""
    entrypoint: second
    command: []
    env_file: [literal.env]
    environment: {A: "", B: , C: c}
    labels: [a]
    dns: 192.0.2.2
    healthcheck: {test: [CMD, b], interval: 0s, retries: 0, timeout: 4s}
    stop_grace_period: 0s
    logging: {options: {a: b}}
    ulimits: {nofile: 5, core: 0}
    networks: {a: {aliases: [four], driver_opts: {a: b}}, b: , c: {}}
    volumes: ["/c:/a"]
    secrets: [{source: key, target: other}]
    deploy:
      replicas: 0
      update_config: {parallelism: 0, delay: 0s}
      restart_policy: {max_attempts: 0, delay: 0s}
      placement: {max_replicas_per_node: 0, constraints: [node.labels.a == b]}
      resources: {limits: {memory: "0"}}
  same-driver: {ports: ["54:53", "54:53/udp"], logging: {driver: local, options: {a: "", c: c}}}
  other-driver: {ports: ["82:81", "83:80"], logging: {driver: syslog}}
  added: {image: a, ports: ["55:53", "55:53/udp"]}
networks: {a: {attachable: true}, b: }
secrets: {key: {file: literal.env}}
