# Two services on one network. Start their backends on any host:
#
#     overlayd apply -f shop.yaml
#     overlayd run --network shop_front --service shop_web --name web1 -- python3 -m http.server 80 --bind ::
#     overlayd run --network shop_front -- curl -s http://web/
#     curl -s http://localhost:8080/          # on any host; every host's address works too
name: shop
services:
  web: # resolves to a virtual IP; only healthy backends get new connections
    networks: [front]
    ports: ["8080:80"] # published on every host; backends see the client's IP address
    x-overlayd:
      healthcheck: {tcp: 80}
    healthcheck: {interval: 2s, timeout: 1s, retries: 3}
  cache: # resolves to the addresses of all backends
    networks: [front]
    deploy: {endpoint_mode: dnsrr}
    x-overlayd: {allow_from: [web]} # only web can connect
networks:
  front: {}
