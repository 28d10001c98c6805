# Ports where backends run, on some nodes, and by default for a whole service.
services:
  Edge:
    ports:
      - {target: 80, published: 80, mode: host}
      - {target: 443, published: 443, mode: host, x-overlayd: {nodes: edge-1}}
      - {target: 53, published: "5300-5310", protocol: udp, x-overlayd: {nodes: [edge-1, edge-2]}}
      - "8443:8443"
      - "127.0.0.1:9000:9000"
    x-overlayd:
      nodes: [edge-1, edge-2, edge-3]
      ingress: [edge-3]
      interface: eth0
      source_ip: snat
      weight: {edge-a: 3, edge-b: 0}
  second:
    # may be on other nodes: that shows when both are on one
    ports: [{target: 80, published: 80, mode: host}]
networks:
  default:
    attachable: false
