version: "3.9"
services:
  app:
    command: [second]
    env_file: files/first.env
    labels: {changed: override}
    volumes: ["second:/data"]
    secrets: [{source: password, target: second}]
    dns_search: [second.test]
volumes: {second: {}}
