# A later env file wins, and `environment` wins over all, even without a value.
# both: app env SECOND=second
# both: app env THIRD=inline
version: "3.9"
services:
  app:
    image: ovt-idle:1
    deploy: {endpoint_mode: dnsrr}
    env_file: [files/first.env, files/second.env]
    environment: {THIRD: inline, FOURTH: null}
