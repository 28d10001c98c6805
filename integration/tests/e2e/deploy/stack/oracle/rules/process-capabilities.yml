# A capability that is both added and dropped is added. Names may have any case and a prefix.
# both: app CapBnd: 0000000000000401
version: "3.9"
services:
  app:
    image: ovt-idle:1
    deploy: {endpoint_mode: dnsrr}
    cap_add: [net_bind_service, CAP_CHOWN]
    cap_drop: [ALL, CHOWN]
