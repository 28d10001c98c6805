# These keys have no effect.
# both: app HostConfig.ShmSize=67108864
# both: app HostConfig.IpcMode=private
version: "3.9"
services:
  app:
    image: ovt-idle:1
    deploy: {endpoint_mode: dnsrr}
    build: ./missing
    container_name: ovt-named
    depends_on: [missing]
    devices: ["/dev/null:/dev/extra"]
    domainname: example.test
    expose: [80]
    external_links: [missing]
    ipc: shareable
    links: [missing]
    mac_address: "02:00:00:00:00:01"
    network_mode: host
    pid: "service:missing"
    privileged: true
    shm_size: 1m
    userns_mode: host
