# A merge key is shallow, and its first mapping wins.
# both: app Config.User=1
# both: app env OWN=own
version: "3.9"
x-first: &first {user: "1", environment: {SHARED: shared}}
x-second: &second {user: "2", working_dir: /seeded}
services:
  app:
    image: ovt-idle:1
    deploy: {endpoint_mode: dnsrr}
    <<: [*first, *second]
    environment: {OWN: own}
