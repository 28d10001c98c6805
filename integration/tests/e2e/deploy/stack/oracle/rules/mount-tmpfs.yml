# A mount of the type `tmpfs` works, but the key `tmpfs` has no effect.
# both: app tmpfs /sized size=1024k
version: "3.9"
services:
  app:
    image: ovt-idle:1
    deploy: {endpoint_mode: dnsrr}
    tmpfs: [/ignored]
    volumes: [{type: tmpfs, target: /sized, tmpfs: {size: 1048576}}]
