# What is written for Swarm: what it has of the network is used, the rest is left to whoever starts containers.
version: "3.9"
services:
  agent:
    image: exporter
    hostname: "{{.Node.Hostname}}"
    environment: { NODE: "{{.Node.ID}}", TASK: "{{.Task.Slot}}" }
    deploy: { mode: global, resources: { limits: { memory: 50M } } }
    volumes: ["state:/state"]
  web:
    image: web
    secrets: [token]
    configs: [{ source: site, target: /etc/site.conf, mode: 0440 }]
    deploy:
      replicas: 3
      update_config: { parallelism: 1, order: start-first }
      placement: { constraints: [node.role == worker], max_replicas_per_node: 1 }
      restart_policy: { condition: any }
    volumes: ["cache:/cache"]
    networks: [front, back]
  queue:
    image: queue
    deploy: { replicas: 1, endpoint_mode: dnsrr }
    networks: [back]
  db:
    image: db
    volumes: [{ type: volume, source: data, target: /data }, "./init:/init:ro"]
    networks: [back]
  reader:
    image: reader
    volumes: ["data:/data:ro", "shared:/shared"]
    networks: [back]
  ledger: # outside
    networks: [front]
    x-overlayd: { external: ["db.example.net:5432", "[2001:db8::1]:5432"] }
networks:
  front: { driver: overlay, attachable: true }
  back: { driver: overlay, driver_opts: { encrypted: "" } }
volumes:
  state:
  cache:
  data:
  shared: { driver_opts: { type: nfs, o: "addr=192.0.2.1", device: ":/shared" } }
secrets:
  token: { external: true }
configs:
  site: { file: ./site.conf }
