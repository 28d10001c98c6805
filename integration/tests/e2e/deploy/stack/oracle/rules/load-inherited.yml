# A variable without a value, or with an empty one, is taken from the shell. If the shell lacks it,
# the image's is unset.
# both: app env SET=from the shell
# both: app env TWO=2
version: "3.9"
services:
  app:
    image: ovt-idle:1
    deploy: {endpoint_mode: dnsrr}
    environment: [SET, DOLLARS, TWO=, UNSET, BLANK=, IN_IMAGE]
