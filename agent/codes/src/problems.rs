//! The table of problem codes.

use crate::Severity;
use crate::catalogue::catalogue;

catalogue! {
    /// A condition that `overlayd status` reports for as long as it lasts.
    enum ProblemCode;
    /// How urgent the problem is.
    fn severity -> Severity;

    AddressDuplicated = "address_duplicated", Warning,
        "Several endpoints have added the same floating address",
        "Traffic goes to the endpoint that added it last. Let the VRRP peers receive each other's advertisements: configure \
         unicast peers, or use a network with `--multicast`.";
    AddressMissing = "address_missing", Error,
        "The address or interface that this host advertises or listens on does not exist",
        "Bring the interface up, and the agent continues by itself. If it will not return, change `advertise` or `listen` and \
         restart the agent.";
    AddressRejected = "address_rejected", Warning,
        "A container added an address that its network does not reserve, so the address was removed or is blocked",
        "For a floating address, recreate the network with `--aux-address NAME=IP`. Put an address that only the container \
         needs on `lo`. A removal is reported for an hour, or until the container stops.";
    AllowToBypassed = "allow_to_bypassed", Warning,
        "A container with `allow_to` has an interface on which the list is not enforced",
        "Disconnect it from Docker's bridge or the physical network. Only overlay networks enforce `allow_to`.";
    AllowToNamesFailing = "allow_to_names_failing", Error,
        "The keeper cannot admit the addresses of the names in an `allow_to`, so those names do not resolve",
        "It retries every 5 s. The message has the error from nftables, and the keeper's log has the network. A panic is reported \
         for 10 minutes; report it with `overlayd bugreport`.";
    AllowToTableFull = "allow_to_table_full", Warning,
        "A container has resolved more addresses of `allow_to` names than can be admitted, so connections to some are refused",
        "A container has room for 4,096 pairs of address and port. Narrow the port ranges, omit the ports, or list an address range.";
    AllowToUnidentified = "allow_to_unidentified", Error,
        "A Docker container's outbound traffic is blocked, because its name and labels are unknown",
        "They decide which `allow_to` applies. Check that the agent can reach Docker's API socket, or restart the container.";
    Apart = "apart", Error,
        "Two hosts cannot reach each other, although other members reach both",
        "Usually both hosts are behind NAT. Let a manager with a public address relay for them: \
         `overlayd cluster set hub=NODE`. See `docs/guides/connect-through-nat.md`.";
    BackendDrained = "backend_drained", Info,
        "Backends of a service are drained, and get no new connections",
        "When the maintenance is over, run `overlayd service drain SERVICE BACKEND --undo`. A backend that is stopping is also \
         drained until it exits.";
    BackendZeroWeight = "backend_zero_weight", Info,
        "Backends of a service have weight 0, and get no new connections",
        "To use them, raise their weight in `x-overlayd.weight`, and deploy or apply the file again.";
    Cleartext = "cleartext", Warning,
        "Container traffic crosses a path that is not private without encryption, because the cluster is below protocol level 7",
        "Upgrade all hosts, and run `overlayd cluster raise-level` on a manager. Add `--trusted` for public ranges of your own.";
    ClocksDiffer = "clocks_differ", Warning,
        "The clocks of some hosts differ by more than a minute",
        "Check `timedatectl` on the named hosts and enable time synchronisation. Until then, one host may reject the tokens \
         of another.";
    CompactionBlocked = "compaction_blocked", Warning,
        "The records of removed objects cannot be deleted, because a member that must confirm it is unreachable",
        "Start the named hosts, or remove them with `overlayd node rm NODE`. Until then, the old records count against the \
         quotas of the nodes that wrote them.";
    ConnectionsFull = "connections_full", Warning,
        "The conntrack table of this host, or of a network on it, is at least 90% full",
        "Find the source with the `conntrack -L` command in the hint, or raise the sysctl `net.netfilter.nf_conntrack_max`. \
         When the table is full, new connections that need an entry fail: outbound, to isolated endpoints or to published ports.";
    ContainerNotSaved = "container_not_saved", Info,
        "The agent cannot save a deployed container's settings or image, so it could not undo a prune",
        "Correct the cause in the message: free space in the data directory, or load an image's missing layers with `docker load`. \
         Until then, prune with `--filter 'label!=overlayd.up'`.";
    CrashLoop = "crash_loop", Warning,
        "A deployed container has crashed three times within 15 minutes, and has not recovered",
        "Read `overlayd service logs SERVICE`. If it ran out of memory, compare its use and its limit in `overlayd stack stats`.";
    DiscoveryClash = "discovery_clash", Warning,
        "Unrelated containers on a network with discovery have the same project name, or the same Traefik names",
        "Discovery keeps them apart, as the message says. Start one project under another name, or give its routers \
         and services other names.";
    DiscoveryFailed = "discovery_failed", Error,
        "A network's discovery socket is not served on this host, or is out of date",
        "The message gives the reason. Check that `discovery/NETWORK` in the run directory is a writable directory.";
    DiscoveryLabelsIgnored = "discovery_labels_ignored", Warning,
        "Discovery ignores proxy labels, because a worker set them, their service has other ones, or an older version deployed their Swarm stack",
        "On a manager, deploy or apply a file that has the labels, or recreate an outdated container. To let workers \
         define routes, add `discovery` to the cluster's `workers-may` setting.";
    DiscoveryWithheld = "discovery_withheld", Warning,
        "A container is missing from a discovery socket, because its proxy labels exceed a limit",
        "Shorten the labels, or move long settings into the proxy's own configuration. Then recreate the container.";
    Disk = "disk", Error,
        "The agent's or Docker's disk is full or cannot be written, so changes on this host can fail",
        "Run `df` on the directory that the hint names. Free some space, or repair the file system.";
    DnsUpstreamDegraded = "dns_upstream_degraded", Warning,
        "An upstream DNS server does not respond, and another one answers instead",
        "Restore the named server, or remove it from `dns.upstreams` or the host's `/etc/resolv.conf`.";
    DnsUpstreamDown = "dns_upstream_down", Error,
        "No upstream DNS server works, so containers cannot resolve external names",
        "Test the named servers from the host with `dig @SERVER example.com`. Restore one, or set others in `dns.upstreams` or \
         the host's `/etc/resolv.conf`.";
    DockerNameTaken = "docker_name_taken", Warning,
        "A cluster network is missing from this host's Docker, which already uses its name",
        "Remove Docker's network with `docker network rm NAME`. Under plain Compose, run `docker compose down`, then `up`. \
         If Docker reserves the name, use `overlayd attach --network ID --container NAME`.";
    DockerNetworkApart = "docker_network_apart", Warning,
        "The cluster rejected a network that was created in Docker with the overlayd driver",
        "The message gives the reason. Remove the network with `docker network rm NAME`, correct the cause, and create it \
         again.";
    DockerRefuses = "docker_refuses", Warning,
        "Docker refused to create its copy of a cluster network",
        "Read Docker's error in the message and in `journalctl -u docker`.";
    DockerSubnetTaken = "docker_subnet_taken", Warning,
        "A cluster network is missing from this host's Docker, because its subnet overlaps a Docker bridge network",
        "Remove Docker's network with `docker network rm NAME`, and create it again with another `--subnet`.";
    DockerUnreachable = "docker_unreachable", Warning,
        "Docker does not respond, although this host has endpoints of Docker containers",
        "Check `systemctl status docker` and the `docker.socket` setting. Until then, the names, labels and health of containers \
         are not updated.";
    EgressLost = "egress_lost", Error,
        "An egress host of a network is unreachable or has no uplink",
        "Outbound traffic uses the next host in the list, and fails if none is left. Restore the host or its default route, or change \
         `x-overlayd.egress`, and deploy or apply the file again. A network that is not in a file must be recreated with another \
         `--egress`.";
    EncryptionBlocked = "encryption_blocked", Error,
        "There is no WireGuard handshake with a host whose agent responds",
        "Open the WireGuard port (UDP 7949 by default) between the two hosts, in both directions.";
    EndpointConflicted = "endpoint_conflicted", Warning,
        "Another endpoint on the network holds this endpoint's DNS name",
        "`overlayd endpoint inspect ID` names the holder. Remove one of the two, or start it again under another name.";
    EndpointContested = "endpoint_contested", Error,
        "An endpoint's address was allocated twice, because a node ran on an old disk or on two machines",
        "Resolve any `forked` problem first. If `overlayd endpoint inspect ID` says that another node holds the address, \
         restart the container to get a new one.";
    EndpointFailed = "endpoint_failed", Error,
        "An endpoint has no valid address or has lost its interface, or this host cannot program it",
        "`overlayd endpoint inspect ID` gives the reason. Correct it, then restart the container or command.";
    EndpointPending = "endpoint_pending", Warning,
        "This node cannot confirm that an endpoint owns its address, so it sends no traffic there",
        "This clears when the missing records arrive. If it persists, check `overlayd node ls` and `overlayd wait \
         --converged`.";
    EndpointReplaced = "endpoint_replaced", Warning,
        "An endpoint on another host took over this endpoint's DNS name while its host was unreachable",
        "Stop the old container or command. `overlayd endpoint inspect ID` names the replacement.";
    EndpointsLost = "endpoints_lost", Error,
        "Endpoints were disconnected because they were missing from this host's local state file, or their address was taken",
        "Restart the containers or commands that the message names. Restarting the agent clears the problem without \
         reconnecting them.";
    FailoverActive = "failover_active", Info,
        "Standbys run in place of a service's replicas",
        "They stop when the replicas return. If the replicas will not return, replace them as for `replicas_missing`.";
    FailoverAtRisk = "failover_at_risk", Warning,
        "A service with `failover` has too few usable standbys to survive one more host failure",
        "`overlayd service ps SERVICE` shows the standbys. Replace them as for `replicas_missing`. If the problem remains, add an \
         eligible host or raise `x-overlayd.failover.standbys`.";
    FastPathUnavailable = "fast_path_unavailable", Warning,
        "`fast_path` is `on`, but this host cannot use the eBPF fast path for some or all of its traffic",
        "Traffic takes the ordinary path meanwhile. Correct the cause in the message, or set `fast_path` to `auto` or `off` and \
         restart the agent.";
    FewManagers = "few_managers", Warning,
        "At most one manager is reachable",
        "Add a manager with `overlayd node promote NODE`. If no manager will return, run `overlayd node promote \
         --recovery-key FILE` on any member. Without a manager, traffic continues but cluster-wide changes fail.";
    FirewallBypassed = "firewall_bypassed", Warning,
        "Traffic to a published port bypasses a rule of the host firewall",
        "Filter the port before DNAT: in an nftables table of your own, add a filter chain with hook `prerouting` and \
         priority `dstnat - 10`.";
    FirewallDrops = "firewall_drops", Error,
        "The host firewall drops traffic that overlayd needs",
        "Run the command in the hint, which allows that traffic.";
    FirewallFailed = "firewall_failed", Warning,
        "The agent could not inspect or update the host firewall",
        "Run `overlayd doctor`, and correct the error in the message.";
    Flapping = "flapping", Warning,
        "A host became unreachable repeatedly, so DNS and services omit its endpoints until it is stable",
        "Check the link between the two hosts. `journalctl -u overlayd` shows when it failed.";
    Forked = "forked", Error,
        "Two machines run with one node identity, or a node's disk was rolled back",
        "If a copy is running, run `overlayd node new-identity` on it. Then restart the agent on the original. Until then the \
         node allocates no addresses.";
    ForwardingInherited = "forwarding_inherited", Warning,
        "IP forwarding is on for all interfaces, and overlayd may have enabled it. Only an agent of 0.5.0 reports this",
        "Reboot the host, or follow the hint.";
    FragmentsDropped = "fragments_dropped", Warning,
        "A path is too narrow for 1,280-byte packets in the tunnel, and it drops IP fragments",
        "Allow IP fragments between the two hosts, or raise the path's MTU. Until then, endpoints send smaller packets, and \
         protocols that need 1,280 bytes, such as QUIC, may fail.";
    HealthCheckNotServed = "health_check_not_served", Warning,
        "The agent cannot listen on its address for load balancers' health checks",
        "Find the process that uses the port with `ss -ltnp`, or change `health_listen`.";
    HostDnsNotServed = "host_dns_not_served", Warning,
        "The DNS server for the host's own programs cannot listen on its address",
        "Find the process that uses the address with `ss -lunp`, or change `dns.listen`. Containers are not affected.";
    HubDown = "hub_down", Warning,
        "One of two hubs does not relay for this host",
        "The other hub relays meanwhile. Check that this one is up and a manager, that all hosts can reach its UDP port (7951 by \
         default), and that it responds to pings on `ov-hub`.";
    HubUnreachable = "hub_unreachable", Error,
        "Traffic does not pass through the hub",
        "Check that the hub is up, and that all hosts can reach its UDP port (7951 by default). Another manager can take over: \
         `overlayd cluster set hub=NODE`.";
    JoinFailed = "join_failed", Error,
        "This host cannot join the cluster that its configuration names",
        "Correct the cause that the message names. The agent uses a new token in `token_file` at once, and otherwise retries \
         within 10 minutes.";
    JoinPending = "join_pending", Info,
        "Hosts are waiting for approval at this manager",
        "Run `overlayd node approve CODE` or `overlayd node reject CODE` on this manager, with the code that the joining host \
         shows.";
    Keeper = "keeper", Error,
        "The agent cannot fully update the keeper, the process that serves DNS, holds published ports and runs userspace WireGuard",
        "Read `keeper.log` in the run directory, or `journalctl -u overlayd-keeper`.";
    KeeperVersion = "keeper_version", Warning,
        "The keeper process is from another build than the agent",
        "If the agent does not replace it, run `systemctl restart overlayd-keeper`, which interrupts DNS for about a second. \
         Without systemd, stop the `overlayd-keeper` process. If the keeper has its own container, recreate that from the new \
         image.";
    MemberOutdated = "member_outdated", Error,
        "Another host runs an overlayd that is too old for this cluster",
        "Upgrade the named hosts, or remove them with `overlayd node rm NODE`. `overlayd node ls` shows each host's protocol \
         level.";
    MembersDown = "members_down", Error,
        "Some members do not respond",
        "Find them with `overlayd node ls`, then check those hosts and their agents. If every host has a new address, run \
         `overlayd join ADDRESS` with the address of one member.";
    MetricsNotServed = "metrics_not_served", Warning,
        "The agent cannot listen on its metrics address",
        "Find the process that uses the port with `ss -ltnp`, or choose another address with `--metrics-listen`.";
    MoveInterrupted = "move_interrupted", Error,
        "`overlayd volume move` has exited before it finished, and its services may be stopped",
        "Run the command in the hint, which finishes the move. A deployment starts the services where their current data is.";
    NetworkConflicted = "network_conflicted", Warning,
        "Two networks have the same name, so one is usable only by its ID",
        "Find both with `overlayd network ls`, and remove one with `overlayd network rm ID`.";
    NetworkRemoving = "network_removing", Warning,
        "A network was removed while endpoints or services were still on it",
        "List them with `overlayd network inspect ID`, and remove them to complete the removal.";
    NetworkWatched = "network_watched", Info,
        "Hosts are recording a network's connections for `overlayd policy learn`",
        "If that command is no longer running, stop the recording with `overlayd policy learn NETWORK --for 1s`.";
    NetworksConflict = "networks_conflict", Warning,
        "A sandbox is on networks whose routes or egress hosts cannot work together",
        "Disconnect it from one of them, or change the network's settings.";
    NodeDrained = "node_drained", Info,
        "A node is drained, so its backends get no new connections",
        "When the maintenance is over, run `overlayd node drain NODE --undo`.";
    PacketLoss = "packet_loss", Warning,
        "The tunnel to another host works, but keeps losing probes",
        "Check the links between the two hosts for errors, congestion and rate limits. `overlayd test` measures the loss.";
    ParentDown = "parent_down", Error,
        "The parent interface of a physical network is down on this host",
        "Run `ip link set INTERFACE up`, and check the link.";
    PassHangs = "pass_hangs", Error,
        "A reconciliation pass is blocked in the kernel, so changes on this host are delayed",
        "Look for the cause in `dmesg`, then run `systemctl restart overlayd`. Existing endpoints keep working.";
    PoolFull = "pool_full", Warning,
        "At least 90% of a network's addresses, or of the cluster's subnets, are in use",
        "`overlayd ipam status` shows the usage. Remove unused endpoints or networks, or move to a new network with a larger \
         `--subnet`. When the pool is exhausted, new endpoints or networks fail.";
    PortNotHeld = "port_not_held", Error,
        "A published port cannot be bound on this host",
        "Stop the process that uses the port, and overlayd binds it within seconds. Or publish another port.";
    PortsUsed = "ports_used", Warning,
        "A worker's services have reached their quota of published ports",
        "Find them with `overlayd service ls`. Publish fewer ports, or apply the project on a manager.";
    RecordRefused = "record_refused", Warning,
        "A replicated record failed validation and is ignored",
        "The message names the node that wrote it and the reason. Check that node's role and version with `overlayd node \
         inspect NODE`, then repeat the change on a manager.";
    RecoveryKeyHere = "recovery_key_here", Info,
        "The cluster's recovery key is stored on this host",
        "Move the file to offline storage. The key has more authority than any manager.";
    Removed = "removed", Error,
        "This node was removed from its cluster, and its endpoints are stopped",
        "Run `overlayd node leave`, then `overlayd join` to join as a new node.";
    ReplicasMissing = "replicas_missing", Warning,
        "A service runs fewer containers than were deployed",
        "Run the command in the hint: `overlayd stack rebalance STACK` if the saved release is current, and otherwise `overlayd \
         stack deploy` for Swarm files or `overlayd up` for Compose files. A container with data stays on its host, so bring that \
         host back. A stateless, replicated service can usually have standbys, with `x-overlayd.failover`.";
    ReplyRouting = "reply_routing", Warning,
        "This host's policy routing may keep published ports from answering some clients",
        "Change the routing rule or sysctl that the hint names.";
    SandboxLeftAlone = "sandbox_left_alone", Warning,
        "A sandbox is in backoff, because changes to it keep failing or being undone",
        "Find the process in the container that changes interfaces or firewall rules, which needs `CAP_NET_ADMIN`. `overlayd \
         plan` shows the pending changes.";
    SecretsLeftBehind = "secrets_left_behind", Warning,
        "This host has the saved releases of a stack that was removed without it",
        "Run `overlayd stack rm STACK` again on a manager. It deletes the releases, with their secrets.";
    SecretsMissing = "secrets_missing", Warning,
        "This manager has no copy of the stored secrets and configs",
        "Run `overlayd secret ls` on a manager that can log in to the others. It copies them to each manager that lacks them.";
    ServiceConflicted = "service_conflicted", Warning,
        "Another service holds a name, address or port that this service requests",
        "Run `overlayd service inspect ID`, change one of the two services, and deploy or apply its file again.";
    ServiceDegraded = "service_degraded", Warning,
        "Some backends of a service are unhealthy, unreachable, or not ready again",
        "`overlayd service ps SERVICE` gives the reason for each backend.";
    ServiceDown = "service_down", Error,
        "No backend of a service is ready",
        "`overlayd service ps SERVICE` gives the reason for each backend. If all have exited, start them again, or remove the \
         service with `overlayd service rm SERVICE`.";
    ServiceEmpty = "service_empty", Warning,
        "A service with ports or a health check has had no backend for 5 minutes",
        "Deploy the project, or start its containers with the same project name as `overlayd apply`. Or remove it with \
         `overlayd service rm SERVICE`.";
    ServiceOverruled = "service_overruled", Warning,
        "A service was changed on both sides of a partition, and one change was discarded",
        "Check the result with `overlayd service inspect NAME`, then deploy or apply the file that should win.";
    ServiceSecondReplica = "service_second_replica", Warning,
        "A single-replica service has an extra backend, which gets no traffic",
        "Stop the backend whose data you do not want, or switch to it with `overlayd service move SERVICE NODE`. If the \
         service supports several replicas, raise `deploy.replicas`, and deploy or apply the file again.";
    ServiceSplitData = "service_split_data", Warning,
        "A service with a writable bind mount is load-balanced across hosts, each with its own data",
        "Stop the backends whose data you do not want, and set `deploy.replicas` to 1. If the hosts share or do not need the \
         data, set a higher count or `deploy.mode: global`. Then deploy or apply the file again.";
    ShareExceeded = "share_exceeded", Error,
        "A node wrote more records than its quota allows, so its endpoints and further records are rejected",
        "An unmodified overlayd never does this, so find out who controls that machine. `overlayd node rm NODE` drops its \
         records.";
    ShareUsed = "share_used", Warning,
        "A node has used its whole record quota, so nothing can be added on it",
        "Remove unused endpoints on that node. Or run `overlayd node leave` there, and join it as a new node.";
    StandbyFailed = "standby_failed", Warning,
        "A standby failed to start, exited or is unhealthy, or its host has no free address for it",
        "On the standby's host, read `journalctl -u overlayd` and `docker logs CONTAINER`. `overlayd ipam status` shows the \
         free addresses.";
    StandbyMissing = "standby_missing", Warning,
        "A standby's container was removed, as by `docker system prune`",
        "Its agent recreates it, or logs why it cannot. Otherwise, replace it as for `replicas_missing`.";
    StepFailed = "step_failed", Error,
        "A kernel change failed in the last reconciliation pass",
        "The message has the error, and `overlayd plan` lists the pending changes. Check the host with `overlayd doctor`.";
    SubnetOverlaps = "subnet_overlaps", Warning,
        "A network's subnet overlaps an address, route or DNS server that a host uses",
        "Add a network with another name and subnet, move the services to it, and then remove the old one.";
    SubnetShared = "subnet_shared", Warning,
        "Two networks have the same subnet, so an address can be allocated twice",
        "Remove the endpoints of the newer network, then run `overlayd network rm ID`.";
    Translated = "translated", Error,
        "A host is behind NAT, and its path to this one is not encrypted",
        "Plain VXLAN does not work through NAT. Run `overlayd cluster set hub=NODE` or `overlayd network update NETWORK \
         --encrypted`, or give the host's public address to `--advertise`.";
    TunnelBlocked = "tunnel_blocked", Error,
        "No tunnel traffic passes between two hosts whose agents both respond",
        "Open the UDP port in the message between them, in both directions. The defaults are 7948 for VXLAN and 7949 for \
         WireGuard.";
    UpgradeRequired = "upgrade_required", Error,
        "This host's overlayd is too old for the cluster's protocol level or for one of its records",
        "Upgrade overlayd on this host.";
    VniShared = "vni_shared", Error,
        "A network is suspended, because a manager with an old disk gave it the VNI of an older network",
        "Remove its endpoints and services, run `overlayd network rm ID`, and create it again.";
    WaitingForPeer = "waiting_for_peer", Error,
        "This node publishes nothing until another member confirms that its database is current",
        "Start another member. If none can start and this disk is not a backup, snapshot or copy, run `overlayd node \
         trust-disk`. If the database is empty, run `overlayd join ADDRESS`, or stop the agent and run `overlayd restore \
         FILE`.";
}
