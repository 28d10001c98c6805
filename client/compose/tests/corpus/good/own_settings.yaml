# Every setting that is overlayd's own, beside those of engines.
name: monitoring
services:
  prometheus:
    image: prom/prometheus:v3
    command:
      - --config.file=/etc/prometheus/prometheus.yml
      - --storage.tsdb.retention.time=30d
    configs: [{source: prometheus, target: /etc/prometheus/prometheus.yml}]
    networks: [monitor-net]
    expose: ["9090"]
    x-overlayd:
      healthcheck: {http: {port: 9090, path: /-/healthy}}
  node-exporter:
    image: prom/node-exporter
    pid: host
    deploy: {mode: global, endpoint_mode: dnsrr}
    networks: [monitor-net]
    ports:
      - {target: 9100, published: 9100, mode: host}
  grafana:
    image: grafana/grafana
    user: "472"
    ports: ["${GRAFANA_PORT:-3000}:3000"]
    networks:
      monitor-net:
        ipv4_address: 10.77.0.10
    x-overlayd:
      vip: 10.77.0.20
      source_ip: snat
      nodes: [mon-1, mon-2]
      ingress: edge-1
      drain: 45s
      port_names: {http: 3000, sip: [5060, 5060/udp]}
  alertmanager:
    image: prom/alertmanager
    networks: [monitor-net]
    dns: 192.0.2.53
    x-overlayd:
      select: {name: [alertmanager-blue, alertmanager-green]}
      weight: 9
networks:
  monitor-net:
    driver: bridge
    ipam: {config: [{subnet: 10.77.0.0/24}]}
configs: {prometheus: {file: ./prometheus.yml}}
