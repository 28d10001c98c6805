version: "3.9"
x-idle: &idle
  image: image
  stop_signal: SIGKILL
  command: [sleep, "3600"]
  networks: [proxy]
services:
  web:
    <<: *idle
    command: [sh, -c, "echo ${PAGE} >/tmp/index.html; exec httpd -f -p 80 -h /tmp"]
    healthcheck: {test: "busybox wget -qO- http://127.0.0.1/", interval: 2s, retries: 300}
    networks: [default, proxy]
    labels: [team=containers]
    deploy:
      replicas: 2
      labels:
        - team=service
        - prometheus-job=web
        - traefik.enable=true
        - traefik.http.routers.shop.rule=Host(`shop.example`)
        - traefik.http.routers.shop.middlewares=zip@swarm
        - traefik.http.services.shop.loadbalancer.server.port=80
  # It gets the default router, on a network that the proxies do not share.
  plain:
    <<: *idle
    networks: [default]
    healthcheck: {test: "busybox true", interval: 2s}
    deploy:
      endpoint_mode: dnsrr
      labels: [traefik.enable=true, traefik.http.services.plain.loadbalancer.server.port=81]
  private:
    <<: *idle
    healthcheck: {test: "busybox true", interval: 2s}
    deploy:
      labels:
        - tier=private
        - traefik.enable=true
        - traefik.http.services.private.loadbalancer.server.port=80
  # Only the Docker provider reads labels outside `deploy`.
  outside:
    <<: *idle
    healthcheck: {test: "busybox true", interval: 2s}
    labels:
      - provider=docker
      - traefik.enable=true
      - traefik.http.routers.outside.rule=Host(`outside.example`)
      - traefik.http.services.outside.loadbalancer.server.port=80
  stopped:
    <<: *idle
    deploy:
      replicas: 0
      labels:
        - traefik.enable=true
        - traefik.http.routers.stopped.service=api@internal
        - traefik.http.services.stopped.loadbalancer.server.port=80
networks:
  proxy: {external: true}
