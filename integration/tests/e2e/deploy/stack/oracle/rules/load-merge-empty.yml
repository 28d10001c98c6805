# A later file cannot reset a setting with an empty value.
# arguments: -c load-merge-empty.yml,files/empty.yml
# both: app HostConfig.ReadonlyRootfs=true
# both: app Config.User=33
version: "3.9"
services:
  app:
    image: ovt-idle:1
    deploy: {endpoint_mode: dnsrr}
    read_only: true
    user: "33"
    command: [first]
    environment: {BLANK: base, ABSENT: base}
    labels: {blank: base}
