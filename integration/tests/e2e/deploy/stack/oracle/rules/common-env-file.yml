# An env file is literal: dollars, quotes and trailing comments stay.
# both: app env PASSWORD=pa$word$$and${SET}
# both: app env DOUBLE="two words"
# both: app env COMMENT=value # stays
# both: app env dotted.name-1=a=b
version: "3.9"
services:
  app:
    image: ovt-idle:1
    deploy: {endpoint_mode: dnsrr}
    env_file: files/literal.env
