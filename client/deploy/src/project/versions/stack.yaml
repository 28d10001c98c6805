# Valid in both dialects.
services:
  web:
    image: example/web:1
    hostname: "web-{{.Node.Hostname}}"
    user: "1000:1000"
    environment: {NAME: "{{.Service.Name}}", PRICE: "5$$", UNSET: null}
    ports: ["8080:80", "5000-5001:5000-5001/udp"]
    networks: {front: {aliases: [www]}, back: null}
    volumes: ["./conf:/etc/web:ro"]
    secrets: [key]
    configs: [{source: settings, target: /etc/settings}]
    healthcheck: {test: [CMD, check], interval: 5s}
    deploy:
      replicas: 2
      labels: {traefik.http.services.web.loadbalancer.server.port: "80"}
      resources: {limits: {memory: 64M}, reservations: {memory: 32M}}
  db:
    image: example/db:1
    environment: {SLOT: "{{.Task.Slot}}"}
    networks: [back]
    volumes: ["data:/data", "./dumps:/dumps", "/mnt/archive:/archive", /scratch]
    tmpfs: [/tmp]
    secrets: [{source: key, target: password, uid: "70", gid: "71", mode: 0400}]
    ulimits: {core: 0, nofile: {soft: 1024, hard: 2048}}
    stop_grace_period: 90s
  exporter:
    image: example/exporter:1
    ports: [{target: 9100, published: 9100, mode: host}]
    cap_add: [NET_ADMIN]
    extra_hosts: ["gateway:192.0.2.1"]
    deploy: {mode: global, resources: {limits: {cpus: "0.5"}}}
  migrate:
    image: example/web:1
    command: migrate --all
    deploy: {mode: replicated-job}
  batch:
    image: example/web:1
    deploy: {restart_policy: {condition: on-failure, max_attempts: 3}}
  probed:
    image: example/web:1
    x-overlayd: {healthcheck: {http: {port: 80, path: /ready}}}
networks: {front: {}, back: {internal: true}}
volumes: {data: {}}
secrets: {key: {file: ./key}}
configs: {settings: {file: ./conf/app.conf}}
