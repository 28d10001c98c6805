# A later file replaces the command, merges mappings, and merges mounts by target and secrets by
# source. Its paths are relative to the first file.
# arguments: -c load-merge.yml -c files/override.yml
# both: app Config.Cmd=["second"]
# both: app env FIRST=first
# both: app Volume.Name=load-merge_second at /data
version: "3.9"
services:
  app:
    image: ovt-idle:1
    deploy: {endpoint_mode: dnsrr}
    command: [first]
    environment: {FIRST: inline, KEPT: base}
    labels: [kept=base, changed=base]
    volumes: ["first:/data", "first:/kept"]
    secrets: [{source: password, target: first}]
    dns_search: [first.test]
volumes: {first: {}}
secrets:
  password: {external: true}
