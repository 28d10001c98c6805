version: "3.8"

x-timing: &timing {interval: 5s, timeout: 20s, retries: 3, start_period: 15s}

services:
  traefik:
    image: ovt.invalid/base
    command:
      - /traefik
      - --global.checknewversion=false
      - --global.sendanonymoususage=false
      - --ping
      - --entrypoints.web.address=:8000
      - --providers.docker.endpoint=unix:///discovery/docker.sock
      - --providers.docker.exposedbydefault=false
    ports: ["80:8000"]
    volumes: ["/usr:/usr:ro", "/mnt/traefik:/traefik:ro", "/run/overlayd/discovery/shop_default:/discovery:ro"]
    healthcheck:
      <<: *timing
      test: [CMD, /bin/busybox, wget, -qO-, "http://127.0.0.1:8080/ping"]
    deploy: {replicas: 2}

  web:
    image: ovt.invalid/app:${VERSION}
    command: [/usr/bin/python3, -S, /app.py, "${WEB_ROLE}"]
    volumes: ["/usr:/usr:ro"]
    healthcheck:
      <<: *timing
      test: [CMD, /bin/busybox, wget, -qO-, "http://127.0.0.1:8000/version"]
    labels:
      - traefik.enable=true
      - traefik.http.routers.web.rule=Host(`shop.example`)
      - traefik.http.services.web.loadbalancer.server.port=8000
    deploy: {replicas: 2}

  worker:
    image: ovt.invalid/app:${VERSION}
    command: [/usr/bin/python3, -S, /app.py, worker]
    volumes: ["/usr:/usr:ro"]

  db:
    image: ovt.invalid/base
    user: postgres
    environment: {PGDATA: /data}
    command:
      - /bin/sh
      - -ec
      - |
        for programs in /usr/lib/postgresql/*/bin; do PATH=$$programs:$$PATH; done
        if [ ! -e /data/PG_VERSION ]; then
          initdb --auth=trust --no-locale --wal-segsize=1
          echo 'host all all all trust' >/data/pg_hba.conf
          echo 'CREATE TABLE orders (id bigint PRIMARY KEY, done bool DEFAULT false)' | postgres --single postgres
        fi
        exec postgres -c 'listen_addresses=*' -c unix_socket_directories= -c shared_buffers=16MB
    stop_signal: SIGINT
    volumes: ["/usr:/usr:ro", "data:/data"]
    healthcheck:
      <<: *timing
      start_period: 2m
      test: set -- /usr/lib/postgresql/*/bin/pg_isready; exec $$1 -h 127.0.0.1 -t 15
    deploy:
      placement: {constraints: [node.role == worker]}

volumes:
  data: {}

networks:
  default:
    x-overlayd: {discovery: true}
