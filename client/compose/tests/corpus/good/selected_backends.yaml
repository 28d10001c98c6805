# A service over backends that it selects by their labels, and what merge keys bring.
name: kafka
x-broker: &broker
  image: apache/kafka:4.0.0
  networks: {kafka: {aliases: [brokers]}}
  stop_grace_period: 2m
  healthcheck: &alive
    test: [CMD-SHELL, "kafka-broker-api-versions.sh --bootstrap-server localhost:9092"]
    interval: 15s
    start_period: 1m
services:
  kafka-1:
    <<: *broker
    hostname: broker-1
    ports: [{target: 19092, published: 19092, mode: host}]
  kafka-2:
    <<: *broker
    hostname: broker-2
    ports: [{target: 19092, published: 29092, mode: host}]
  kafka-3:
    <<: *broker
    hostname: broker-3
    ports: [{target: 19092, published: 39092, mode: host}]
    healthcheck: {<<: *alive, interval: 30s}
  bootstrap:
    networks: [kafka]
    deploy: {endpoint_mode: dnsrr}
    expose: [9092]
    x-overlayd:
      select: {labels: [role=broker, com.docker.compose.project=kafka]}
      healthcheck: {tcp: 9092}
networks:
  kafka:
    x-overlayd: {encrypted: true}
