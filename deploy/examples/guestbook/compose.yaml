# nginx, an application and PostgreSQL. On a manager:
#
#     overlayd up -f compose.yaml                # builds api, and starts all three here; `deploy: {replicas: 3}` spreads web or api
#
# Or start the containers yourself. On a manager:
#
#     overlayd apply -f compose.yaml             # creates the network and the virtual IPs, and publishes port 8080 on every host
#
# Then, with this directory on each host:
#
#     docker compose up -d --no-deps db          # host 1
#     docker compose up -d --no-deps api         # host 2
#     docker compose up -d --no-deps web         # host 3
#     curl http://localhost:8080/                # on any host; the page shows the client's IP address
#
# The containers find each other by service name, and can start in any order. Start web or api on more hosts to share the load.
# db has a named volume, so only its first container gets traffic; `overlayd status` reports any others.
services:
  web:
    image: nginx:stable
    ports: ["8080:80"]
    volumes: ["./web.conf:/etc/nginx/conf.d/default.conf:ro"]
    depends_on: [api]
    restart: always
  api:
    image: guestbook-api
    build: api
    environment: {PGHOST: db, PGUSER: postgres, PGPASSWORD: example}
    depends_on: [db]
    restart: always
  db:
    image: postgres:15
    environment: {POSTGRES_PASSWORD: example}
    volumes: ["db:/var/lib/postgresql/data"]
    restart: always
volumes:
  db: {}
networks:
  default: {} # Compose 1 accepts a default network with IPv6 only if the file declares it
