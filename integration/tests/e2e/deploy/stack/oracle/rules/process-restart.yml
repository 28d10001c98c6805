# A service always restarts, even with `restart: "no"`. Only `on-failure` has an effect.
# both: never restart any 0
# both: failing restart on-failure 3
version: "3.9"
services:
  never:
    image: ovt-idle:1
    deploy: {endpoint_mode: dnsrr}
    restart: "no"
  failing:
    image: ovt-idle:1
    deploy: {endpoint_mode: dnsrr}
    restart: on-failure:3
