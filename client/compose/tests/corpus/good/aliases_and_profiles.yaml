# Aliases, links, profiles, and a network without a way out.
name: voting
services:
  vote:
    image: voting/vote
    ports: ["5000:80"]
    networks: [front, back]
    depends_on:
      queue: {condition: service_healthy}
    deploy:
      replicas: 3
      labels: [com.example.team=ballots]
      update_config: {parallelism: 2}
    x-overlayd:
      affinity: client-ip
  result:
    image: voting/result
    ports: ["5001:80", "127.0.0.1:9229:9229"]
    networks: [front, back]
    links: ["db:results-db"]
  queue:
    image: valkey/valkey:8
    networks: [back]
    healthcheck:
      test: valkey-cli ping
      interval: 5s
    deploy: {endpoint_mode: dnsrr}
  worker:
    image: voting/worker
    networks: [back]
    deploy: {mode: replicated, placement: {constraints: [node.role == worker]}}
  db:
    image: postgres:17-alpine
    container_name: votes
    networks: [back]
    volumes: [votes:/var/lib/postgresql/data]
    x-overlayd:
      healthcheck: {tcp: 5432, interval: 5s}
  seed:
    image: voting/seed
    profiles: [seed]
    networks: [front]
networks:
  front:
  back: {internal: true}
volumes: {votes: }
