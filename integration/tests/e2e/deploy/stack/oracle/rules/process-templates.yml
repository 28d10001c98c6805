# Templates apply to the values of variables, but not to commands or labels.
# both: app env TASK=process-templates_app.1.<task> <task>
# both: app env LABELS=gold process-templates
# both: app Config.Cmd=["{{.Task.Slot}}"]
version: "3.9"
services:
  app:
    image: ovt-idle:1
    deploy: {endpoint_mode: dnsrr, labels: {tier: gold}}
    command: ["{{.Task.Slot}}"]
    labels: {slot: "{{.Task.Slot}}"}
    environment:
      TASK: "{{.Task.Name}} {{.Task.ID}}"
      NODE: "{{.Node.ID}} {{.Node.Platform.OS}} {{.Node.Platform.Architecture}}"
      LABELS: '{{index .Service.Labels "tier"}} {{index .Service.Labels "com.docker.stack.namespace"}}'
      ESCAPED: '{{"{{"}}.Name}}'
      TRIMMED: "a {{- .Task.Slot -}} b"
