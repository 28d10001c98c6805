# Ports in all their forms.
services:
  short:
    ports:
      - "3000"
      - "3001-3005"
      - 8000:8000
      - "9090-9091:8080-8081"
      - "49100:22"
      - "8100-8200:80"
      - "127.0.0.1:8001:8001"
      - "127.0.0.1:5000-5010:5000-5010"
      - "127.0.0.1::6000"
      - "[::1]:6060:6060"
      - "6060:6060/udp"
      - 7000
  long:
    ports:
      - name: web
        target: 80
        host_ip: 192.0.2.10
        published: "8080"
        protocol: tcp
        app_protocol: http
        mode: host
      - name: web-secured
        target: 443
        published: "8083-9000"
        protocol: tcp
        mode: ingress
      - target: 53
        published: 5353
        protocol: udp
        x-overlayd:
          source_ip: snat
          interface: eth1
      - target: 9999
