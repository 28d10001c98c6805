# The comparison sets each variable that is used without a default: here SET and WEB_PORT.
version: "3.9"
services:
  web:
    image: web:${TAG:-1}
    entrypoint: []
    command: "a \"b\\n\" '' 'c\\d' e#f && g\\ h; #comment\ni"
    env_file: literal.env
    environment:
      SET: ""
      ABSENT:
      STATED: stated
      PLAIN: $SET ${SET} $$SET $$$SET
      UNBRACED: $SET-suffix and more
      NESTED: ${SET:-${SET}} ${UNSET:-${SET}}
      DASH_IN_MESSAGE: ${SET:?must-be-set}
      FORGOTTEN_ERROR: $2y$05$SET
      FLOAT: 1.10
      LARGE: 12345678.5
      OCTAL: 022
      DATE: 2001-01-01
      WORD: yes
      TIME: 12:30
      CONTROL: "\t\x7f\u0085\u2028 é \U0001F600"
      x-not-an-extension: "1"
    labels: ["router.${SET}.rule=Host(`a`)", bare, price$$=$$5]
    sysctls: {net.core.somaxconn: 0x400}
    extra_hosts: ["a:192.0.2.1", "b=[2001:db8::1]"]
    dns: 192.0.2.53
    cap_add: [net_admin]
    ulimits: {core: 0, nproc: 64, nofile: {soft: 0, hard: 2}}
    ports: [80, "90-91:90", "100-101:200-201/udp", {target: 1, published: "${WEB_PORT}", mode: host}]
    restart: on-failure:3
    depends_on: [missing]
    tmpfs: /run
    privileged: true
    networks: {back: {aliases: [www], ipv4_address: 10.1.0.9}, shared: }
    volumes: [/cache, "data:/data:nocopy", "./a/../b:/b:ro,z,rslave", "~/c:/c", "old:/old"]
    secrets: [key, {source: key, target: again, uid: "70", mode: 0440}, stored]
    configs: [{source: page, target: etc/page}]
    deploy:
      replicas: ${COUNT:-2}
      resources: {limits: {cpus: "0.50", memory: 1.5G, pids: 9}}
  probe: {image: probe, networks: [outside], healthcheck: {disable: true}}
networks:
  back: {driver_opts: {encrypted: ""}, ipam: {config: [{subnet: 10.1.0.0/24}]}}
  shared: {external: true, driver: overlay}
  outside: {external: {name: host}}
volumes: {data: , old: {external: {name: older}}}
secrets: {key: {file: ./literal.env}, stored: {external: true, name: stored_v2}}
configs: {page: {file: literal.env, name: page-v2}}
