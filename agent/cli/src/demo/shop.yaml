name: shop
services:
  api:
    ports: ["8080:80"]
    x-overlayd:
      healthcheck: {tcp: 80, interval: 1s}
