# Numbers are parsed, and then printed as Go prints them.
# both: app env FLOAT=1.1
# both: app env OCTAL=18
version: "3.9"
services:
  app:
    image: ovt-idle:1
    deploy: {endpoint_mode: dnsrr}
    environment: {FLOAT: 1.10, WHOLE: 8.0, OCTAL: 022, HEX: 0x1f, GROUPED: 1_000, POWER: 1e3, WORD: yes, TIME: 12:30}
    labels: {version: 2.50}
