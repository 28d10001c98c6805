# A config's target is relative to the root, and its content is literal.
# both: app mount /plain ro 444 0:0 listen ${SET} {{.Service.Name}}|
# both: app mount /relative.conf ro 555 33:0 listen ${SET} {{.Service.Name}}|
version: "3.9"
services:
  app:
    image: ovt-idle:1
    deploy: {endpoint_mode: dnsrr}
    working_dir: /seeded
    configs:
      - plain
      - {source: owned, target: relative.conf, uid: "33", mode: 0555}
      - {source: writable, target: /etc/app/app.conf, mode: 0660}
configs:
  plain: {file: ./files/app.conf, name: ovt-config-v2}
  owned: {file: files/app.conf}
  writable: {file: files/app.conf}
