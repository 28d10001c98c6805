version: "3.9"
services:
  # Traefik 3 with both providers, configured by a file on its host.
  three:
    image: image
    stop_signal: SIGKILL
    command: [/traefik]
    volumes:
      - ${PROGRAMS}/traefik/bin/traefik:/traefik:ro
      - ./traefik.toml:/etc/traefik/traefik.toml:ro
      - ${SOCKET}:/var/run/docker.sock:ro
    secrets: [users]
    ports: [{target: 8000, published: 80, mode: host}]
    networks: [proxy]
    deploy:
      mode: global
      labels:
        - traefik.enable=true
        - traefik.http.middlewares.zip.compress=true
        - traefik.http.middlewares.login.basicauth.usersfile=/run/secrets/users
        - traefik.http.routers.admin.rule=Host(`admin.example`)
        - traefik.http.routers.admin.service=api@internal
        - traefik.http.routers.admin.middlewares=login
        - traefik.http.services.unused.loadbalancer.server.port=1
  # Traefik 2, configured by variables.
  two:
    image: image
    stop_signal: SIGKILL
    command: [/traefik]
    environment:
      TRAEFIK_GLOBAL_CHECKNEWVERSION: "false"
      TRAEFIK_GLOBAL_SENDANONYMOUSUSAGE: "false"
      TRAEFIK_API_INSECURE: "true"
      TRAEFIK_PROVIDERS_DOCKER_SWARMMODE: "true"
      TRAEFIK_PROVIDERS_DOCKER_NETWORK: proxy
    volumes:
      - ${PROGRAMS}/traefik2/bin/traefik:/traefik:ro
      - ${SOCKET}:/var/run/docker.sock
    secrets: [users]
    networks: [proxy]
  metrics:
    image: image
    stop_signal: SIGKILL
    command: [/prometheus, --config.file=/scraping, --storage.tsdb.path=/tmp/data]
    volumes:
      - ${PROGRAMS}/prometheus/usr/bin/prometheus:/prometheus:ro
      - ${SOCKET}:/var/run/docker.sock
    configs: [scraping]
    networks: [proxy]
secrets:
  users: {file: users}
configs:
  scraping: {file: prometheus.yml}
networks:
  proxy: {external: true}
