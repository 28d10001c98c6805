# A container gets `labels` but not `deploy.labels`. The stack's own label wins.
# both: app Config.Labels.own=a=b
# both: app Config.Labels.com.docker.stack.namespace=process-labels
version: "3.9"
services:
  app:
    image: ovt-idle:1
    deploy: {endpoint_mode: dnsrr, labels: [of-service=yes]}
    labels: [own=a=b, bare, in-image=file, com.docker.stack.namespace=other]
