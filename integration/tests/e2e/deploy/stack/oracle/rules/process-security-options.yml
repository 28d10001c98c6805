# Swarm ignores `security_opt`, but overlayd applies `no-new-privileges`.
# swarm: app NoNewPrivs: 0
# overlayd: app NoNewPrivs: 1
# overlayd: app HostConfig.SecurityOpt=["no-new-privileges:true"]
version: "3.9"
services:
  app:
    image: ovt-idle:1
    deploy: {endpoint_mode: dnsrr}
    security_opt: ["no-new-privileges:true"]
