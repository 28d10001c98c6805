# A default does not nest, and needs no braces.
# both: app env NESTED=${SET}
# both: app env BARE=2
version: "3.9"
services:
  app:
    image: ovt-idle:1
    deploy: {endpoint_mode: dnsrr}
    environment:
      NESTED: ${UNSET:-${SET}}
      UNUSED: ${TWO:-${SET}}
      INNER: ${UNSET:-$SET}
      BARE: $TWO-suffix
      HYPHEN: ${TWO:?must-be-set}
