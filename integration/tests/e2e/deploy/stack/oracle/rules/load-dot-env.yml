# The file `.env` is not read.
# both: app env VALUE=unset
version: "3.9"
services:
  app:
    image: ovt-idle:1
    deploy: {endpoint_mode: dnsrr}
    environment: ["VALUE=${IN_DOT_ENV:-unset}", IN_DOT_ENV]
