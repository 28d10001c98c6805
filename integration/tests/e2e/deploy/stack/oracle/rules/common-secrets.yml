# A secret has mode 0444 and belongs to root, unless it says otherwise. It may be external.
# both: app mount /run/secrets/plain ro 444 0:0 pa$word|
# both: app mount /run/secrets/renamed ro 440 33:34 pa$word|
version: "3.9"
services:
  app:
    image: ovt-idle:1
    deploy: {endpoint_mode: dnsrr}
    secrets:
      - plain
      - {source: password, target: renamed, uid: "33", gid: "34", mode: 0440}
      - {source: key, target: /etc/app/key, mode: 256}
secrets:
  plain: {file: files/password}
  password: {external: true}
  key: {file: files/first.env}
