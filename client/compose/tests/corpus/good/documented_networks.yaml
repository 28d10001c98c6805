# Every setting of a network, and every form in which a service names one.
name: nets
services:
  listed:
    networks: [front, back]
  mapped:
    networks:
      front:
      back:
        ipv4_address: 172.16.238.10
        ipv6_address: 2001:db8:3984::10
        aliases:
          - Mapped-Again
        priority: 100
  outside:
    networks: [shared, old_style]
  engine_only:
    networks: [lan]
  host_only:
    network_mode: host
  unattached:
    image: busybox

networks:
  front:
    name: front-of-house
    enable_ipv6: false
    attachable: false
    labels:
      - tier=front
      - bare
  back:
    driver: overlayd
    enable_ipv4: true
    enable_ipv6: true
    driver_opts:
      encrypted: ""
      com.docker.network.bridge.name: br9
    ipam:
      driver: default
      options: {foo: bar}
      config:
        - subnet: 172.16.238.0/24
          gateway: 172.16.238.1
          ip_range: 172.16.238.128/25
        - subnet: 2001:db8:3984::/64
          gateway: 2001:db8:3984::1
    labels: {tier: back, count: 2, on: true, empty: }
  secret:
    x-overlayd: {encrypted: true, mtu: 1400}
  shared:
    external: true
    name: shared-by-all
  old_style:
    external:
      name: from-long-ago
  lan:
    driver: macvlan
    driver_opts: {parent: eth0}
