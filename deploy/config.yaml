# Settings of the overlayd agent. Each commented-out key shows its default, or an example if it has none.
# Flags of `overlayd agent` and OVERLAYD_* variables override this file.
# Run `systemctl restart overlayd` after a change. Traffic and DNS are not interrupted.

# Up to four addresses or interfaces to advertise to peers, as a list or comma-separated, in order of preference.
# By default the address is taken from the routing table.
#advertise: eth0
# Listen address for gossip. The default is all addresses.
#listen: 192.0.2.1
# Serve Prometheus metrics on this address, without authentication. By default they are only on the API socket.
#metrics_listen: 192.0.2.1:9947
# Serve /healthz on this address, for an external load balancer. It fails while this node is drained or shuts down.
#health_listen: 192.0.2.1:9948
# Name of this node. The default is the host name.
#name: host1

# If this node is not in a cluster, join one through these members, with a token from `overlayd token create`.
#join: [192.0.2.1, 192.0.2.2]
#token_file: /etc/overlayd/token
# If this node is not in a cluster, create one. Ignored if `join` is set.
#init_if_alone: false

# UDP ports. `gossip` applies to this node. The others apply to the cluster, and are read only when it is created.
# Encrypted networks need the `wireguard` port open between hosts.
# `encrypted` is the VXLAN port inside the WireGuard tunnels, and is never visible on the underlay.
#ports: {gossip: 7947, vxlan: 7948, wireguard: 7949, encrypted: 7950}

# DNS settings:
#   upstreams      servers for external names; the default is the host's servers
#   ttl            TTL of overlayd's records, in seconds or as a duration such as 1m30s
#   listen         address of the DNS server for programs on this host, or `none`
#   transfer_keys  TSIG keys for zone transfers, as hmac-sha256:NAME:SECRET; `tsig-keygen NAME` generates a secret
#dns: {upstreams: [192.0.2.53], ttl: 5, listen: 127.0.0.79, transfer_keys: []}

# `integrate` adds accept rules to host firewalls that drop overlayd's traffic. `leave` does not change them.
#firewall: integrate

# WireGuard implementation for encrypted networks: `kernel`, `userspace`, or `auto` to prefer the kernel.
#wireguard: auto

# eBPF forwarding between endpoints of unencrypted networks: `auto`, `off`, or `on` to also report where it is unavailable.
#fast_path: auto

# Docker integration, which makes every network available to Docker. Docker looks for the plugin at `plugin_socket`.
# `save_images` keeps archives of the deployed images, so that standbys survive `docker system prune -a`.
# After changing these settings, also run `systemctl restart overlayd-keeper`.
#docker: {enabled: true, plugin_socket: /run/docker/plugins/overlayd.sock, socket: /run/docker.sock, save_images: true}

# Flow collection for `overlayd flows` and the dashboard.
#flows: {enabled: true}

# The level is error, warn, info, debug, trace, or a filter such as info,gossip=debug. The format is text or json.
#log: {level: info, format: text}

# Keys and cluster state. This directory must survive a reboot.
#data_dir: /var/lib/overlayd
# Sockets and mounted network namespaces.
#run_dir: /run/overlayd
