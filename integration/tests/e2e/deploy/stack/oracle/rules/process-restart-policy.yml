# `restart_policy` wins over `restart`, even without a condition.
# both: never restart none 0
# both: delayed restart any 0
version: "3.9"
services:
  never:
    image: ovt-idle:1
    deploy: {endpoint_mode: dnsrr, restart_policy: {condition: none}}
    restart: always
  delayed:
    image: ovt-idle:1
    deploy: {endpoint_mode: dnsrr, restart_policy: {delay: 1s}}
    restart: on-failure
