name: shop
services:
  web:
    image: nginx
    restart: always
    networks:
      front:
        aliases: [www]
      back:
    labels:
      tier: front
    healthcheck:
      test: [CMD, wget, -q, "http://localhost/"]
      interval: 10s
    deploy:
      labels:
        team: blue
  db:
    networks: [back]
    expose: [5432]
    stop_grace_period: 1m
    deploy:
      endpoint_mode: dnsrr
    x-overlayd:
      select:
        labels:
          role: db
      nodes: [h2]
networks:
  front:
    external: true
    name: edge
  back:
    internal: true
    ipam:
      config:
        - subnet: 10.7.0.0/24
