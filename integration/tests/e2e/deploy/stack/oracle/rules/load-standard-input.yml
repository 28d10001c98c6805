# The paths of a file on standard input are relative to the working directory.
# arguments: --compose-file - <load-standard-input.yml
# both: app env FIRST=first
version: "3.9"
services:
  app:
    image: ovt-idle:1
    deploy: {endpoint_mode: dnsrr}
    env_file: files/first.env
