#### prod.env
# read before the files
REGISTRY=registry.example
export WEB_PORT=8443   # published
ZONE='$literal'
BOTH="${WEB_PORT}0"
#### stack.yaml
services:
  web:
    image: ${REGISTRY}/web:${TAG:?engine}
    command: sh -c 'echo $(hostname)'
    hostname: ${HOST-web-${SUFFIX:-a}}
    ports:
      - "${WEB_PORT}:443"
      - target: ${TARGET:-8080}
        published: "${WEB_PORT:+9443}"
    labels:
      zone: ${ZONE}
      both: $BOTH
      price: 5$$
      unset: ${NOWHERE}
    x-overlayd:
      local_first: ${LOCAL:-true}
      weight: ${WEIGHT:-3}
