# A string is a shell command, and `disable` turns the check off.
# both: app Config.Healthcheck.Test=["CMD-SHELL","true $HOME"]
# both: unchecked Config.Healthcheck.Test=["NONE"]
version: "3.9"
services:
  app:
    image: ovt-idle:1
    deploy: {endpoint_mode: dnsrr}
    healthcheck: {test: true $$HOME, interval: 5s, timeout: 1m30s, retries: 9, start_period: 1m}
  unchecked:
    image: ovt-idle:1
    deploy: {endpoint_mode: dnsrr}
    healthcheck: {disable: true}
