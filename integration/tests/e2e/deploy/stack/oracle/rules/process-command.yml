# A command string is split into words. Shell operators are words too, and `#` starts a comment.
# both: app Config.Cmd=["one","two words","it's","a b","$HOME","&&","x;y",">z"]
version: "3.9"
services:
  app:
    image: ovt-idle:1
    deploy: {endpoint_mode: dnsrr}
    command: |
      one 'two words' "it's" a\ b $$HOME
      && x;y >z # comment
