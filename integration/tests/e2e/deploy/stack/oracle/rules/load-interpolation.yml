# Variables are expanded once, in values only.
# both: app env VALUE=a$b$$c${d}
# both: app env HARD=
# both: app env SOFT=default
version: "3.9"
services:
  app:
    image: ovt-idle:1
    deploy: {endpoint_mode: dnsrr}
    environment:
      VALUE: $DOLLARS
      ESCAPED: $$SET $${SET} $$$SET
      MISSING: <${UNSET}>
      HARD: ${EMPTY-default}
      SOFT: ${EMPTY:-default}
      REQUIRED: ${SET:?needed}${EMPTY?needed}
    labels: {$SET: key, value: $DOLLARS}
