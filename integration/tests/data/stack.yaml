# The project that deploy.sh deploys. The recorded containers depend on every line.
name: shop
x-idle: &idle {image: image, pull_policy: never, command: [/bin/sleep, infinity], stop_signal: SIGKILL}
services:
  web:
    <<: *idle
    environment: {PAGE: one}
    ports: ["8080:80"]
    configs: [site]
    restart: on-failure
    deploy: {replicas: 2}
  store:
    <<: *idle
    volumes: ["named:/named", /anonymous, "./data:/data"]
volumes:
  named: {}
configs:
  site: {content: listen 80}
