# An external object is found by its `name`, and mounted by its key. An unused one need not exist.
# both: app mount /run/secrets/new ro 444 0:0 pa$word|
version: "3.9"
services:
  app:
    image: ovt-idle:1
    deploy: {endpoint_mode: dnsrr}
    read_only: true
    user: "33"
    secrets: [new]
    configs: [old]
secrets:
  new: {external: true, name: password}
  unused: {external: true}
configs:
  old: {external: {name: app.conf}}
