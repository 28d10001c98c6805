# `security_opt` has no effect.
# both: app NoNewPrivs: 0
version: "3.9"
services:
  app:
    image: ovt-idle:1
    deploy: {endpoint_mode: dnsrr}
    security_opt: ["no-new-privileges:true"]
