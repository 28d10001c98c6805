//! The table of error codes.

use crate::Actor;
use crate::catalogue::catalogue;

catalogue! {
    /// The reason why a request failed.
    enum ErrorCode;
    /// Who must act before the request can succeed.
    fn actor -> Actor;

    AddressInUse = "address_in_use", Caller,
        "The address is used by another endpoint, a service, or a machine on the physical network",
        "Choose another address; `overlayd endpoint ls` lists those of endpoints. On a physical network, exclude foreign \
         addresses with `--ip-range` or `--aux-address` of `overlayd network create`.";
    AddressReserved = "address_reserved", Caller,
        "The address or subnet is reserved, for example as the gateway",
        "Choose another `--ip` or `--subnet`. `overlayd network inspect NETWORK` shows the gateways and auxiliary addresses.";
    AlreadyAttached = "already_attached", Caller,
        "The sandbox already has an endpoint on this network",
        "Find it with `overlayd endpoint ls`. Use it, or detach it first.";
    AlreadyJoined = "already_joined", Caller,
        "This host already belongs to a cluster",
        "To join another cluster, run `overlayd node leave` first. To reconnect to the same one, give `overlayd join` the \
         address of a running member.";
    Ambiguous = "ambiguous", Caller,
        "The name or ID prefix matches several objects",
        "Use the full name, `network/name`, `node/name`, or more of the ID. For a policy, add `--network`.";
    ApprovalRefused = "approval_refused", Caller,
        "The manager did not accept the request for approval",
        "Run `overlayd join` again, then `overlayd node approve CODE` on the manager that it names.";
    ApprovalTimedOut = "approval_timed_out", Caller,
        "The join request expired before it was approved",
        "Run `overlayd join` again, then `overlayd node approve CODE` on the manager that it names.";
    BackupTooLarge = "backup_too_large", Operator,
        "The node's state does not fit into a backup file",
        "Stop the agent and copy its data directory instead.";
    BadAdvertise = "bad_advertise", Caller,
        "The address to advertise cannot be parsed",
        "Give `--advertise` an IP address or an interface name, with an optional `:PORT`. Separate several with commas.";
    BadAnswer = "bad_answer", Operator,
        "Another node sent a response that cannot be decoded",
        "Compare the versions in `overlayd node ls`, and upgrade the older host.";
    BadCode = "bad_code", Caller,
        "The join code is malformed",
        "Enter the six characters that `overlayd join` shows on the joining host.";
    BadKey = "bad_key", Caller,
        "The recovery key is malformed",
        "Use the file that `overlayd init` wrote, `overlayd-recovery-CLUSTER.key`.";
    BadName = "bad_name", Caller,
        "A name is invalid",
        "Use lower-case letters, digits, dots, `-` and `_`. A network name may have capitals, and a project name has no dots. An \
         endpoint name has at most 63 characters between dots, and an interface name at most 15 in all.";
    BadPool = "bad_pool", Caller,
        "The address pool is invalid, a manager's routes cover it, or a manager is unreachable during a pool change",
        "Give `overlayd init --pool` or `overlayd cluster set pool=` a free IPv4 range, as `CIDR[,PREFIX]`, while all managers are up.";
    BadPort = "bad_port", Caller,
        "An endpoint's published ports are invalid",
        "Correct the `--publish` value that the message names.";
    BadRecord = "bad_record", Caller,
        "The object does not fit into a replicated record",
        "Use fewer or shorter labels, aliases and ports.";
    BadRequest = "bad_request", Caller,
        "The request is malformed or has an invalid value",
        "Correct the field or option that the message names.";
    BadService = "bad_service", Caller,
        "A service definition is invalid",
        "Correct the setting that the message names, and check the file with `--dry-run`.";
    BadToken = "bad_token", Caller,
        "The join token is malformed",
        "Copy the whole token, which starts with `OVL1-`. Or create one on a manager with `overlayd token create`.";
    CannotListen = "cannot_listen", Operator,
        "The agent cannot bind its gossip socket",
        "The cause has the system's error. Choose another address or port with `--listen` or `ports.gossip`.";
    ClockBehind = "clock_behind", Operator,
        "This host's clock is so far behind that other hosts would see the new token as expired",
        "Correct the clock with `timedatectl`, or create the token on another manager.";
    ConnectionLost = "connection_lost", Agent,
        "The connection to the peer broke during a join",
        "Run `overlayd join` again.";
    DataPlane = "data_plane", Operator,
        "The endpoint could not be programmed in the kernel, or was not ready in time",
        "The causes name the failed step. See `overlayd status` and `overlayd plan`.";
    Disk = "disk", Operator,
        "The agent cannot read or write its data directory",
        "Check the free space and permissions of the directory. If a file is damaged, restart the agent, which repairs such \
         files at startup.";
    DockerUnseen = "docker_unseen", Operator,
        "The agent cannot reach the Docker daemon",
        "Set `docker.socket` in `/etc/overlayd/config.yaml` to the daemon's socket, and restart the agent.";
    EmptyLog = "empty_log", Operator,
        "The database holds none of this node's own records",
        "Start another member, or name one with `overlayd join ADDRESS`. If none is left, stop the agent and run `overlayd \
         restore FILE`.";
    Ending = "ending", Agent,
        "The agent is stopping, leaving the cluster or changing its address",
        "Check `overlayd status`, then retry.";
    EndpointExists = "endpoint_exists", Caller,
        "Docker tried to create an endpoint whose ID exists with other settings",
        "Disconnect the container from the network, and connect it again.";
    EndpointsLeft = "endpoints_left", Caller,
        "The node cannot leave while it has endpoints",
        "Stop their containers or commands, or run `overlayd detach` for each.";
    Forked = "forked", Operator,
        "Two machines run with this node's identity, so it allocates no addresses",
        "If a copy is running, run `overlayd node new-identity` on it. Then restart the agent on the original.";
    GivenUp = "given_up", Caller,
        "The join was cancelled because its client disconnected",
        "Run `overlayd join` again, and keep it running until it finishes.";
    Gone = "gone", Caller,
        "The host that asked to join is no longer waiting",
        "Run `overlayd join` on that host again, and approve the new code.";
    Gossip = "gossip", Operator,
        "The agent cannot start cluster replication",
        "Follow the hint. A database from a newer release needs that release. A database from another cluster must be moved \
         away.";
    HostInRange = "host_in_range", Caller,
        "A route through an endpoint would cover the address of a cluster host",
        "Split the range into routes that exclude the host's address.";
    HostNetns = "host_netns", Caller,
        "The target is the host's own network namespace",
        "Attach a container or another namespace. `overlayd run` creates one.";
    IfnameTaken = "ifname_taken", Caller,
        "The sandbox already has an interface with that name",
        "Choose another `--ifname`, or omit it to get the first free `ethN`.";
    Internal = "internal", Operator,
        "The agent failed unexpectedly",
        "Read `journalctl -u overlayd`, and report the error as a bug.";
    IpamDriver = "ipam_driver", Caller,
        "A Docker network uses the overlayd driver without overlayd's IPAM driver",
        "Run `docker network create -d overlayd --ipam-driver overlayd NAME`. In Compose, set `ipam: {driver: overlayd}`.";
    Joining = "joining", Agent,
        "This host is in the middle of joining a cluster",
        "Wait until `overlayd status` shows that it has joined.";
    LastManager = "last_manager", Caller,
        "The cluster's only manager cannot leave or be demoted",
        "Promote another node first with `overlayd node promote NODE`.";
    LeadsOutside = "leads_outside", Caller,
        "The policy names a service with external backends",
        "Policies apply only to endpoints on a network. Filter this traffic at the external backend.";
    MacReserved = "mac_reserved", Caller,
        "The MAC address is in the range that overlayd assigns itself",
        "Choose one with another first byte, such as `02:00:5e:10:00:01`.";
    MacTaken = "mac_taken", Caller,
        "Another endpoint on the network has that MAC address",
        "Choose another `--mac`, or omit it.";
    ManyReplicas = "many_replicas", Caller,
        "Only a single-replica service can be moved",
        "To take one backend out of rotation, run `overlayd service drain SERVICE BACKEND`.";
    NameTaken = "name_taken", Caller,
        "Another network, service or endpoint has that name",
        "Choose another name, or remove the holder. If the holder's host is permanently gone, run `overlayd node rm NODE` on \
         a manager.";
    Netns = "netns", Operator,
        "The agent cannot read the interfaces or routes of the sandbox",
        "Check that the container is still running, and read the cause in the message.";
    NetworkDiffers = "network_differs", Caller,
        "The network exists with other values for settings that cannot change",
        "Make the file match the network. Or add a network with another name and subnet, move the services to it, and then remove the old one.";
    NetworkInUse = "network_in_use", Caller,
        "The network still has endpoints, services or Docker containers",
        "Remove those that the message names, then remove the network.";
    NetworkInternal = "network_internal", Caller,
        "A service with external backends cannot be on an internal network",
        "Put the service on a network that is not internal.";
    NetworkRemoving = "network_removing", Caller,
        "The network is being removed",
        "Use another network. To complete the removal, remove what `overlayd network inspect ID` still lists.";
    NetworksConflict = "networks_conflict", Caller,
        "The network's routes or egress hosts conflict with another network of the sandbox",
        "Use only one of the two networks, or change the settings of one.";
    NoAddress = "no_address", Caller,
        "The host lacks the address to advertise or to publish a port on, or Docker's request yielded no address",
        "List the host's addresses with `ip address`, and use one in `--advertise` or `--publish`. The network must have a \
         subnet of the same family.";
    NoBackend = "no_backend", Caller,
        "The target node has no backend that can serve the service",
        "Start the service's container on that node, and check it with `overlayd service ps SERVICE`.";
    NoCommonNetwork = "no_common_network", Caller,
        "The source and destination of the policy share no network",
        "Check their networks with `overlayd endpoint ls`.";
    NoManager = "no_manager", Operator,
        "The operation needs a manager, and none is reachable",
        "Start a manager; `overlayd node ls` lists them. If none will return, run `overlayd node promote --recovery-key \
         FILE`. Existing traffic is not affected.";
    NoMember = "no_member", Operator,
        "No member of this host's cluster responds at the address",
        "Give `overlayd join` the current address of a running member.";
    NoNetns = "no_netns", Caller,
        "The path is not a network namespace, or the namespace cannot be mounted",
        "Check the `--netns` path, and that the agent can see it in its own mount namespace.";
    NoPair = "no_pair", Caller,
        "A connectivity test needs at least two hosts",
        "Name more hosts, or none to test all. `overlayd node ls` lists them.";
    NoParent = "no_parent", Operator,
        "This host has no usable parent interface for the physical network",
        "`overlayd network inspect NETWORK` shows the interface that each host needs. Create it, or recreate the network with \
         another `--parent`.";
    NoProcess = "no_process", Caller,
        "The process does not exist or has exited",
        "Give `--pid` a running process, as numbered in the agent's PID namespace.";
    NoSandbox = "no_sandbox", Operator,
        "A host could not start the sandbox for a connectivity test",
        "Run `overlayd status` and `overlayd doctor` on that host.";
    NoSpace = "no_space", Operator,
        "The network or pool has no free address, subnet or VNI",
        "See `overlayd ipam status`. Remove unused endpoints or networks, or create a larger network. Released addresses are \
         quarantined for a while before reuse.";
    NoSubnet = "no_subnet", Caller,
        "The cluster's pool has no free subnet",
        "Choose one with `--subnet`, remove unused networks, or run `overlayd cluster set pool=CIDR`.";
    NobodyTold = "nobody_told", Operator,
        "The node could not tell any member that it is leaving",
        "Run `overlayd node rm NODE` on a manager. Then run `overlayd node leave` on this host again to discard its cluster \
         state.";
    NodeAlive = "node_alive", Caller,
        "The node to remove responded within the last minute",
        "Run `overlayd node leave` on it. Or shut it down, and add `--force` to `overlayd node rm`.";
    NotAManager = "not_a_manager", Caller,
        "Only a manager may do this",
        "Run the command on a manager; `overlayd node ls` lists them.";
    NotApplied = "not_applied", Operator,
        "A change that encrypts paths is saved, but a host has not applied it and may still send cleartext",
        "Run `overlayd status` on the hosts that the message names. Each applies the change once its agent works.";
    NotDemoted = "not_demoted", Caller,
        "The node is already a worker, is this node, or was promoted with the recovery key",
        "Demote this node from another manager. A node that the recovery key promoted must run `overlayd node leave` and join \
         again as a worker.";
    NotForked = "not_forked", Caller,
        "No other machine is known to use this node's identity",
        "A new identity is not needed. To leave the cluster, run `overlayd node leave`.";
    NotHere = "not_here", Caller,
        "The endpoint is on another node",
        "Run the command on the node that the message names.";
    NotInSubnet = "not_in_subnet", Caller,
        "The address is outside the network's subnets",
        "Choose one from the subnets in `overlayd network inspect NETWORK`.";
    NotJoined = "not_joined", Caller,
        "This host does not belong to a cluster",
        "Create one with `overlayd init`, or join one with `overlayd join PEER --token TOKEN`.";
    NotLetIn = "not_let_in", Operator,
        "The manager could not admit the approved node",
        "Correct the cause in the message, then run `overlayd join` on that host again.";
    NotListening = "not_listening", Caller,
        "The endpoint accepts no connection on that port",
        "Use the port that the container listens on.";
    NotManager = "not_manager", Caller,
        "Only a manager may create a service with external backends",
        "Run `overlayd apply` on a manager.";
    NotOfProject = "not_of_project", Caller,
        "A network of that name exists and does not belong to this project",
        "In the Compose file, set `external: true` to use it, or `name:` to create a separate one.";
    NotOverlayd = "not_overlayd", Caller,
        "The peer's port does not speak overlayd's protocol",
        "Give `overlayd join` the peer's gossip port, which is UDP 7947 by default.";
    NotPromoted = "not_promoted", Caller,
        "The recovery key was rejected, or the node cannot be promoted",
        "Check that the key's file name matches the cluster ID in `overlayd status`. A demoted node must run `overlayd node \
         leave` and join again with a manager token.";
    NotWritten = "not_written", Agent,
        "This node cannot write records at the moment",
        "Retry when it reaches another member; see `overlayd node ls`.";
    NotYours = "not_yours", Caller,
        "A worker may change only its own networks, services and endpoints",
        "Run the command on a manager, or on the node that created the object.";
    Observe = "observe", Operator,
        "The agent cannot read state from the kernel",
        "Run `overlayd doctor`, and read `journalctl -u overlayd`.";
    OwnerUnreachable = "owner_unreachable", Operator,
        "The free addresses belong to nodes that are unreachable",
        "Start one of those nodes, or run the command on a node that has free addresses. `overlayd ipam status` shows the \
         owners.";
    PeerBusy = "peer_busy", Agent,
        "The peer refused the connection for a join",
        "Retry, or give `overlayd join` another member.";
    PeerMisbehaves = "peer_misbehaves", Operator,
        "The peer violated the join protocol, or sent an invalid admission chain",
        "Check the peer's address and version, or join through another member.";
    PeerNotInCluster = "peer_not_in_cluster", Caller,
        "The peer does not belong to a cluster",
        "Run `overlayd init` or `overlayd join` on the peer first.";
    PeerUnreachable = "peer_unreachable", Operator,
        "The peer does not respond",
        "Check that its agent is running, and that its gossip port (UDP 7947 by default) is open between the hosts.";
    PhysicalNetwork = "physical_network", Caller,
        "Policies and published ports are not supported on a physical network",
        "Use an overlay network. Or connect to the endpoint's own address, and filter in the network's switch or firewall.";
    PoliciesAndRoutes = "policies_and_routes", Caller,
        "A network cannot have both policies and routes through endpoints",
        "Put the endpoints that need policies on a second network.";
    PolicyNeedsIt = "policy_needs_it", Caller,
        "Removing the service would expose backends that a policy isolates by the service's name",
        "Stop the backends first. Or find the policy with `overlayd policy ls`, and remove it with `overlayd policy rm ID`.";
    Port = "port", Operator,
        "The agent cannot set up its gossip socket again",
        "Restart the agent with `systemctl restart overlayd`.";
    PortNotHeld = "port_not_held", Operator,
        "The keeper process could not bind the endpoint's published ports",
        "See the message and `overlayd status` for the cause.";
    PortTaken = "port_taken", Caller,
        "The port is used by another process, service or endpoint, or by overlayd itself",
        "Free the port, or choose another. Deploying or applying with `--ports-later` publishes a service's port on each host \
         once the process there releases it.";
    Refused = "refused", Operator,
        "The record was written, but the cluster's rules reject it",
        "Check `overlayd status`. If this node is no longer a manager, repeat the command on one.";
    Rejected = "rejected", Caller,
        "A manager rejected the join request",
        "If that was a mistake, run `overlayd join` again, then `overlayd node approve CODE` on the manager.";
    Removed = "removed", Operator,
        "This node was removed from its cluster",
        "Run `overlayd node leave`, then `overlayd join` to join as a new node.";
    ShareUsed = "share_used", Operator,
        "This node has reached its quota of records, or of endpoint names, labels and ports",
        "Remove unused endpoints, or use fewer aliases and labels. `overlayd node inspect NODE` shows the use of the record \
         quota.";
    Starting = "starting", Agent,
        "The agent is still starting",
        "Retry in a moment.";
    SubnetTaken = "subnet_taken", Caller,
        "The subnet overlaps another network, or a range that a host uses",
        "Choose another `--subnet`, or remove the other network.";
    TestRunning = "test_running", Agent,
        "Another connectivity test is running",
        "Retry in half a minute.";
    Timeout = "timeout", Operator,
        "A join or a wait did not finish in time",
        "For a join, check that the peer's agent is running and that its gossip port (UDP 7947 by default) is open, or \
         approve the host sooner. For a wait, see `overlayd status`.";
    TokenExpired = "token_expired", Caller,
        "The join token has expired",
        "Create another on a manager with `overlayd token create`. If the token is new, compare the clocks of the hosts.";
    TokenRefused = "token_refused", Caller,
        "The manager did not accept the join token",
        "Read the cause in the message, and create another token with `overlayd token create`.";
    TokenRevoked = "token_revoked", Caller,
        "The join token was revoked",
        "Create another on a manager with `overlayd token create`.";
    TokenUsedUp = "token_used_up", Caller,
        "The join token has no uses left",
        "Create another on a manager with `overlayd token create`; `--uses` sets the limit.";
    TooManyNetworks = "too_many_networks", Operator,
        "This host has no free uplink for another network",
        "Remove this host's endpoints from networks that it no longer needs, or use another host.";
    TooManyPairs = "too_many_pairs", Caller,
        "A connectivity test covers at most 64 hosts",
        "Name the hosts to test: `overlayd test NODE...`.";
    TooManyPending = "too_many_pending", Agent,
        "Too many hosts are waiting for approval",
        "Retry later, or join with a token. On the manager, clear the queue with `overlayd node approve` or `overlayd node \
         reject`.";
    TooManyPorts = "too_many_ports", Caller,
        "The services would exceed the workers' quota of published ports",
        "Publish fewer ports, or run `overlayd apply` on a manager.";
    TunnelFailed = "tunnel_failed", Operator,
        "A change would encrypt a path on which WireGuard does not work, so nothing was changed",
        "Start the agents that the message names, and open UDP port 7949 between the hosts. `overlayd test` repeats the test.";
    UnknownCode = "unknown_code", Caller,
        "No host with that join code is waiting at this manager",
        "Enter the code that the joining host shows, on the manager that it names.";
    UnknownEndpoint = "unknown_endpoint", Caller,
        "The endpoint or backend does not exist",
        "List them with `overlayd endpoint ls` or `overlayd service ps SERVICE`.";
    UnknownNetwork = "unknown_network", Caller,
        "The network does not exist",
        "Check `overlayd network ls`, or create it with `overlayd network create NAME`.";
    UnknownNode = "unknown_node", Caller,
        "The node is not a member of the cluster",
        "List the members with `overlayd node ls`.";
    UnknownParty = "unknown_party", Caller,
        "No endpoint or service matches the source or destination of the policy",
        "Check `overlayd endpoint ls`. To write a policy for endpoints that do not exist yet, add `--network`.";
    UnknownPeer = "unknown_peer", Caller,
        "The peer is not an IP address and does not resolve to one",
        "Check the name and this host's DNS, or give `overlayd join` an IP address.";
    UnknownPolicy = "unknown_policy", Caller,
        "The ID matches no policy, or more than one",
        "List them with `overlayd policy ls`. A rule without an ID is a setting of a service or network; change it there.";
    UnknownRoute = "unknown_route", Caller,
        "The API has no route for this method and path",
        "Check both, and compare `overlayd --version` with the agent's version in `overlayd status`.";
    UnknownService = "unknown_service", Caller,
        "The service does not exist",
        "List the services with `overlayd service ls`.";
    UnknownToken = "unknown_token", Caller,
        "The cluster has no such join token",
        "On a manager, list the tokens with `overlayd token ls`, or create one with `overlayd token create`.";
    Unreachable = "unreachable", Operator,
        "A node that the request needs did not respond",
        "Check its state with `overlayd node ls`.";
    UpgradeRequired = "upgrade_required", Operator,
        "The operation needs a newer overlayd or a higher cluster protocol level",
        "Upgrade the hosts that the message names. Then run `overlayd cluster raise-level` on a manager, if the hint asks for \
         it.";
    VniShared = "vni_shared", Operator,
        "A network is suspended, because a manager with an old disk gave it the VNI of an older network",
        "Remove its endpoints and services, run `overlayd network rm ID`, and create it again.";
    WaitingForPeer = "waiting_for_peer", Operator,
        "This node writes nothing until another member confirms that its database is current",
        "Start another member. If none can start and this disk is not a backup, snapshot or copy, run `overlayd node \
         trust-disk`.";
    WorkersMayNot = "workers_may_not", Caller,
        "The cluster's settings do not allow a worker to do this",
        "Run the command on a manager. Or, if the hint offers it, extend the permissions with `overlayd cluster set \
         workers-may=...`.";
    WrongCluster = "wrong_cluster", Caller,
        "The token or the peer belongs to another cluster",
        "Check the peer's address, or create a token in the peer's cluster with `overlayd token create`.";
}
