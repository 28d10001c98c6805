# A source may be absolute, or relative to the file or to the home directory.
# both: app bind <home>/root/seeded at /relative
# both: app bind <home>/root/bin at /home
# both: app bind <home>/files/app.conf at /absolute-1
version: "3.9"
services:
  app:
    image: ovt-idle:1
    deploy: {endpoint_mode: dnsrr}
    volumes:
      - ./root/seeded:/relative
      - ./files/app.conf:/read-only:ro
      - ~/root/bin:/home:ro
      - {type: bind, source: "${HOME}/files/app.conf", target: "/absolute-{{.Task.Slot}}", read_only: true}
