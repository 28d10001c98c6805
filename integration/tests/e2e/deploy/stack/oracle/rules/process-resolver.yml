# Resolver settings and extra hosts pass through.
# both: app HostConfig.ExtraHosts="one.test:127.0.0.2"
version: "3.9"
services:
  app:
    image: ovt-idle:1
    deploy: {endpoint_mode: dnsrr}
    dns: 127.0.0.53
    dns_search: example.test
    extra_hosts: ["one.test:127.0.0.2", "six.test:::1"]
