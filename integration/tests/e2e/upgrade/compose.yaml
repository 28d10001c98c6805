# A stack that uses most of the keys that the previous release reads.
name: shop
x-common: &common
  image: image
  restart: unless-stopped
services:
  Web:
    <<: *common
    container_name: Shop-Web
    hostname: www
    networks:
      BackEnd: {aliases: [Site]}
      edge:
      proxy:
    ports:
      - 8080:80
      - 127.0.0.1:8443:443/tcp
      - 9000-9002:9000-9002/udp
      - "81"
      - {target: 82, published: "${ADMIN_PORT:-8082}", name: admin, mode: host}
    links: [db]
    labels: [tier=front]
    healthcheck:
      test: curl -f http://localhost/ || exit $$?
      interval: 10s
      timeout: 2s
      retries: 5
      start_period: 1m30s
    stop_grace_period: 20s
    deploy: {replicas: 3, labels: {team: blue}}
    x-overlayd: {affinity: client-ip, local_first: true}
  db:
    <<: *common
    networks:
      BackEnd: {ipv4_address: 10.77.0.200}
    expose: [5432, 6000-6002/udp]
    volumes: ["data:/var/lib/db"]
    healthcheck: {test: [CMD, pg_isready]}
    x-overlayd: {vip: 10.77.0.100, allow_from: [web, tier=front], drain: 5s}
  files:
    <<: *common
    volumes: ["./files:/srv"]
    healthcheck: {disable: true}
  cache.eu:
    extends: files
    deploy: {endpoint_mode: dnsrr, mode: global}
    x-overlayd: {healthcheck: {tcp: 6379}, select: {labels: {role: cache}}, nodes: [h1]}
  sidecar:
    <<: *common
    network_mode: service:Web
  debug:
    <<: *common
    profiles: [debug]
networks:
  BackEnd:
    internal: true
    labels: {zone: private}
    ipam:
      config:
        - {subnet: 10.77.0.0/24, gateway: 10.77.0.254, aux_addresses: {router: 10.77.0.253}}
  edge:
    name: shop-edge
    driver: overlay
    enable_ipv6: false
    driver_opts: {com.docker.network.driver.mtu: 1400}
    x-overlayd: {multicast: true}
  proxy: {external: true}
  Unused: {}
volumes:
  data: {}
