# The settings of the process pass through.
# both: app Config.User=33:34
# both: app Config.Hostname=app.example.test
version: "3.9"
services:
  app:
    image: ovt-idle:1
    deploy: {endpoint_mode: dnsrr}
    user: "33:34"
    hostname: app.example.test
    working_dir: /seeded
    init: true
    tty: true
    stdin_open: true
    stop_signal: SIGINT
    logging: {driver: json-file, options: {max-size: 1m, max-file: 2}}
