# overlayd does not expand templates in a config's content.
# overlayd refuses: template_driver
version: "3.9"
services:
  app:
    image: ovt-idle:1
    deploy: {endpoint_mode: dnsrr}
    configs: [expanded]
configs:
  expanded: {file: files/app.conf, template_driver: golang}
