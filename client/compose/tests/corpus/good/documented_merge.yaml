#### compose.yaml
services:
  web:
    image: app:1
    hostname: web
    labels: [env=dev, keep=yes]
    ports: ["8080:80", "9229:9229"]
    expose: ["80"]
    networks: [front]
    healthcheck:
      test: ["CMD", "old"]
      interval: 10s
      retries: 4
  debug:
    ports: ["5000:5000"]
networks:
  front:
    labels: {a: "1"}
  front2:
#### compose.prod.yaml
services:
  web:
    labels: {env: prod}
    ports:
      - "443:443"
      - {target: 80, published: 8080, name: web}
    expose: ["80", "81"]
    networks:
      front: {aliases: [www]}
      front2:
    healthcheck:
      test: ["CMD", "new"]
      interval: 20s
  debug:
    ports: !reset []
  extra:
    ports: [7000:7000]
networks:
  front: {labels: [b=2]}
---
services:
  extra:
    ports: !override
      - "7001:7001"
