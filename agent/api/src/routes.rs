//! The route table. Each entry generates the [`Route`] that the agent serves and the [`Client`]
//! method that calls it.
//!
//! An error response has the status 400, 403, 404, 409, 500 or 503 and a
//! [`Failure`](crate::error::Failure) as its body.
//!
//! The doc comments are the source of `docs/openapi.json`. The first paragraph is the summary, and
//! each path or query parameter needs a list item that starts with its name.

#![expect(non_upper_case_globals, reason = "a route has the name of its client method")]

use hyper::Method;

use crate::client::{Client, ClientError, Lines, encode, fill};
use crate::route::Route;
use crate::types::*;

/// `name: METHOD "path" (path parameters) ? query flag, body: Type => Response, by client_method;`
macro_rules! routes {
    (@how $client:ident, $request:expr) => { $client.call($request) };
    (@how $client:ident, $request:expr, $how:ident) => { $client.$how($request) };
    ($(
        $(#[$doc:meta])*
        $name:ident: $method:ident $path:literal ($($segment:ident),*) $(? $flag:ident)? $(, $body:ident: $type:ty)? => $answer:ty $(, by $how:ident)?;
    )*) => {
        $(
            #[doc = concat!("`", stringify!($method), " ", $path, $("?", stringify!($flag), "=BOOL",)? "`:")]
            $(#[$doc])*
            pub const $name: Route<($(kind!($segment, String),)* $(kind!($flag, bool),)? $($type,)?), $answer> =
                Route::new(stringify!($name), Method::$method, $path, |_call| {
                    Ok(($(_call.segment(stringify!($segment)),)* $(_call.flag(stringify!($flag))?,)? $(_call.body::<$type>()?,)?))
                });
        )*

        /// One method per route. [`ClientError`] describes how they fail.
        impl Client {$(
            $(#[$doc])*
            pub async fn $name(&self $(, $segment: &str)* $(, $flag: bool)? $(, $body: &$type)?) -> Result<$answer, ClientError> {
                let path = fill($path, &[$($segment),*]) $(+ &format!("?{}={}", stringify!($flag), $flag))?;
                let body = None $(.or(Some(encode($body))))?;
                routes!(@how self, (Method::$method, path, body) $(, $how)?).await
            }
        )*}
    };
}

/// Expands to `$type`. `$name` only drives the repetition in `routes!`.
macro_rules! kind {
    ($name:ident, $type:ty) => {
        $type
    };
}

routes! {
    /// Get the status of this node, its cluster and its problems.
    status: GET "/v1/status" () => Status;
    /// Get the status of this node, with the problems of the other members.
    ///
    /// A manager asks every live member, and waits up to 2 s. A worker returns only its own status.
    cluster_status: GET "/v1/status/cluster" () => Status;
    /// Create a cluster with this node as its first manager.
    init: POST "/v1/init" (), request: InitRequest => InitAnswer;
    /// Join a cluster.
    ///
    /// The response is a stream of progress lines. The last one has the step `joined` or `failed`.
    /// Closing the connection before the node is admitted cancels the join.
    join: POST "/v1/join" (), request: JoinRequest => Lines<JoinProgress>, by lines;
    /// Leave the cluster permanently.
    leave: POST "/v1/leave" () => Done;
    /// Discard this machine's node identity, which another machine also uses.
    new_identity: POST "/v1/new-identity" () => Done;
    /// Accept this node's database as current without confirmation from a peer.
    trust_disk: POST "/v1/trust-disk" () => Done;
    /// Drain this node's backends before its host shuts down.
    ///
    /// The last backends of a service are not drained. The response names the drained endpoints.
    /// With `health_listen`, the request first fails the health check and waits 15 s.
    /// If a service reads Swarm's API, the request also waits for the proxies, for up to about 30 s.
    pre_shutdown: POST "/v1/pre-shutdown" () => Vec<String>;
    /// Create a backup of this node.
    ///
    /// The backup contains the node's private keys.
    backup: POST "/v1/backup" () => BackupAnswer;
    /// Change cluster settings.
    ///
    /// Managers only.
    set: POST "/v1/settings" (), request: SettingsRequest => Done, by call_while_responsive;
    /// Raise the cluster's protocol level to the highest that every member supports.
    ///
    /// Managers only. This cannot be undone.
    raise_level: POST "/v1/cluster/raise-level" (), request: RaiseLevelRequest => RaisedLevel, by call_while_responsive;
    /// Replace this node's WireGuard key.
    rotate_key: POST "/v1/key/rotate" () => Done;

    /// List the members.
    nodes: GET "/v1/nodes" () => Vec<Node>;
    /// Get how each member reaches the others, from the probes that the agents send anyway.
    ///
    /// A manager asks every live member, and waits up to 2 s. A worker returns only its own report.
    reachability: GET "/v1/reachability" () => Reachability;
    /// Remove a node permanently.
    ///
    /// Managers only.
    ///
    /// - `node`: The node's name or ID.
    /// - `force`: Remove the node even if it responded recently.
    remove_node: DELETE "/v1/nodes/{node}" (node) ? force => RemovedNode;
    /// Promote a worker to manager.
    ///
    /// Managers only, unless the request has the recovery key.
    ///
    /// - `node`: The node's name or ID.
    promote: POST "/v1/nodes/{node}/promote" (node), request: PromoteRequest => Node;
    /// Demote a manager to worker.
    ///
    /// Managers only.
    ///
    /// - `node`: The node's name or ID.
    demote: POST "/v1/nodes/{node}/demote" (node) => Node;
    /// Stop or resume new connections to all backends on a node.
    ///
    /// A worker relays this request to a manager.
    ///
    /// - `node`: The node's name or ID.
    drain_node: POST "/v1/nodes/{node}/drain" (node), request: DrainRequest => Done;
    /// Add or remove labels of a node.
    ///
    /// Managers only.
    ///
    /// - `node`: The node's name or ID.
    label_node: POST "/v1/nodes/{node}/labels" (node), request: NodeLabelsRequest => Node;
    /// List the hosts that are waiting for approval at this node.
    ///
    /// Managers only.
    joins: GET "/v1/joins" () => Vec<PendingJoin>;
    /// Admit a waiting host.
    ///
    /// Managers only.
    ///
    /// - `code`: The join code that the waiting host shows.
    approve: POST "/v1/joins/{code}/approve" (code), request: ApproveRequest => PendingJoin;
    /// Reject a waiting host.
    ///
    /// Managers only.
    ///
    /// - `code`: The join code that the waiting host shows.
    reject: POST "/v1/joins/{code}/reject" (code) => PendingJoin;
    /// List the join tokens.
    tokens: GET "/v1/tokens" () => Vec<Token>;
    /// Create a join token.
    ///
    /// Managers only.
    create_token: POST "/v1/tokens" (), request: TokenRequest => MintedToken;
    /// Revoke a join token.
    ///
    /// Managers only.
    ///
    /// - `id`: The token's ID, or a prefix of it.
    revoke_token: DELETE "/v1/tokens/{id}" (id) => Done;

    /// List the networks.
    networks: GET "/v1/networks" () => Vec<Network>;
    /// Get a network with its endpoints.
    ///
    /// - `name`: The network's name or ID.
    network: GET "/v1/networks/{name}" (name) => NetworkDetail;
    /// Get a network, with an empty list of endpoints.
    ///
    /// Its cost does not depend on the number of endpoints.
    ///
    /// - `name`: The network's name or ID.
    network_summary: GET "/v1/networks/{name}/summary" (name) => NetworkDetail;
    /// Create a network.
    ///
    /// A worker relays this request to a manager.
    create_network: POST "/v1/networks" (), request: NetworkRequest => Network;
    /// Change the settings of a network.
    ///
    /// A worker relays this request to a manager.
    ///
    /// - `name`: The network's name or ID.
    update_network: POST "/v1/networks/{name}/update" (name), request: NetworkUpdate => Done, by call_while_responsive;
    /// Remove a network.
    ///
    /// A worker relays this request to a manager.
    ///
    /// - `name`: The network's name or ID.
    remove_network: DELETE "/v1/networks/{name}" (name) => Done;
    /// Turn default deny on or off for a network.
    ///
    /// Managers only.
    ///
    /// - `name`: The network's name or ID.
    isolate: POST "/v1/networks/{name}/isolate" (name), request: SettingRequest => Done;
    /// Start or stop recording the flows on a network.
    ///
    /// Managers only.
    ///
    /// - `name`: The network's name or ID.
    watch: POST "/v1/networks/{name}/watch" (name), request: SettingRequest => Done;
    /// Show how VNIs, subnets and addresses are divided among the nodes.
    ipam: GET "/v1/ipam" () => Vec<RingStatus>;

    /// List the policies, including those set by services and networks.
    policies: GET "/v1/policies" () => Vec<Policy>;
    /// Create a policy that allows traffic between endpoints.
    ///
    /// Managers only.
    allow: POST "/v1/policies" (), request: PolicyRequest => Policy;
    /// Create a policy that restricts the outbound connections of containers.
    ///
    /// Managers only.
    allow_to: POST "/v1/allow-lists" (), request: AllowToRequest => Policy;
    /// Create a policy that restricts the clients of published ports.
    ///
    /// Managers only.
    allow_sources: POST "/v1/source-lists" (), request: SourcesRequest => Policy;
    /// Remove a policy.
    ///
    /// Managers only.
    ///
    /// - `id`: The policy's ID, or a prefix of it.
    remove_policy: DELETE "/v1/policies/{id}" (id) => Done;
    /// Check whether the policies allow a connection.
    test_policy: POST "/v1/policies/test" (), request: PolicyTest => PolicyVerdict;
    /// List the flows that policies denied, from all members.
    refused: GET "/v1/flows/refused" () => Flows;
    /// List the flows recorded on watched networks, from all members.
    seen: GET "/v1/flows/seen" () => Flows;

    /// List the endpoints.
    ///
    /// - `own`: List only the endpoints on this node.
    endpoints: GET "/v1/endpoints" () ? own => Vec<Endpoint>;
    /// Get an endpoint.
    ///
    /// - `name`: The endpoint's name, `network/name`, `node/name`, ID or container ID.
    endpoint: GET "/v1/endpoints/{*name}" (name) => Endpoint;
    /// Attach a sandbox on this node to a network.
    attach: POST "/v1/endpoints" (), request: AttachRequest => Endpoint, by call_while_responsive;
    /// Drain an endpoint on this node before it is detached.
    drain_endpoint: POST "/v1/drain" (), request: DrainEndpointRequest => Drained;
    /// Detach an endpoint on this node.
    ///
    /// - `name`: The endpoint's name, `network/name`, `node/name`, ID or container ID.
    detach: DELETE "/v1/endpoints/{*name}" (name) => Done, by call_while_responsive;

    /// Create or update the networks and services of a project.
    ///
    /// A worker relays this request to a manager.
    apply: POST "/v1/apply" (), request: ApplyRequest => ApplyAnswer, by call_while_responsive;
    /// Remove services and networks of a project.
    ///
    /// A worker relays this request to a manager.
    remove: POST "/v1/remove" (), request: RemoveRequest => ApplyAnswer;
    /// List the projects that have services, containers or saved releases.
    projects: GET "/v1/projects" () => Vec<Project>;
    /// Record the dialect and the saved releases of a project.
    ///
    /// Managers only.
    set_project: POST "/v1/projects" (), request: Project => Done;
    /// Get the definitions and deployments of a project's services.
    ///
    /// The lists are empty for an unknown project.
    ///
    /// - `name`: The project's name.
    project: GET "/v1/projects/{name}" (name) => ProjectState;
    /// Replace the recent runs of a project, unless they have changed since the given revision.
    ///
    /// The response has the stored runs in either case. Managers only.
    ///
    /// - `name`: The project's name.
    set_runs: POST "/v1/projects/{name}/runs" (name), request: RunHistory => RunHistory;
    /// Record what moves of a project's data have left.
    ///
    /// - `name`: The project's name.
    set_moves: POST "/v1/projects/{name}/moves" (name), request: DataMoves => Done;
    /// List the deployments of all projects, including removed projects whose data remains.
    deployments: GET "/v1/deployments" () => Vec<Deployment>;
    /// Record where `overlayd up` placed the containers of a service.
    ///
    /// Managers only.
    set_deployment: POST "/v1/deployments" (), request: Deployment => Done;
    /// List the services.
    services: GET "/v1/services" () => Vec<Service>;
    /// Get a service with its backends.
    ///
    /// - `name`: The service's full name, name or ID.
    service: GET "/v1/services/{name}" (name) => ServiceDetail;
    /// List the backends of a service.
    ///
    /// - `name`: The service's full name, name or ID.
    backends: GET "/v1/services/{name}/ps" (name) => Vec<Backend>;
    /// Remove a service.
    ///
    /// A worker relays this request to a manager.
    ///
    /// - `name`: The service's full name, name or ID.
    remove_service: DELETE "/v1/services/{name}" (name) => Done;
    /// Pin a single-replica service to another node.
    ///
    /// A worker relays this request to a manager.
    ///
    /// - `name`: The service's full name, name or ID.
    move_service: POST "/v1/services/{name}/move" (name), request: MoveRequest => Done;
    /// Stop or resume new connections to one backend of a service.
    ///
    /// - `name`: The service's full name, name or ID.
    /// - `backend`: The backend endpoint's name, `network/name`, `node/name`, ID or container ID.
    drain_backend: POST "/v1/services/{name}/backends/{backend}/drain" (name, backend), request: DrainRequest => Backend;
    /// Get the traffic counters of services, from all members.
    traffic: GET "/v1/traffic" () => Traffic;

    /// Explain why a connection works or fails.
    ///
    /// The agent sends real probes from the client's network namespace. On a worker, the client
    /// must be a local endpoint.
    why: POST "/v1/why" (), request: WhyRequest => WhyAnswer;
    /// Test connectivity between hosts.
    ///
    /// Managers only.
    test: POST "/v1/test" (), request: TestRequest => Vec<Pair>, by call_without_deadline;
    /// List the kernel changes that the reconciler would make now.
    plan: GET "/v1/plan" () => PlanAnswer;
    /// Compare the kernel with the desired state.
    ///
    /// - `repair`: Also correct the differences.
    verify: POST "/v1/verify" () ? repair => PlanAnswer;
    /// Wait until records have converged or the data plane is in sync.
    wait: POST "/v1/wait" (), request: WaitRequest => Done, by call_without_deadline;
    /// Wait until all hosts act on this node's records, and list those that do not yet.
    ///
    /// A host has caught up when it has the records, its kernel and its discovery sockets reflect
    /// them, and each Traefik on it has read the change. Hosts that are down are ignored. The wait
    /// for a slow host ends after several seconds; repeat the request to wait longer.
    settle: POST "/v1/settle" () => Vec<String>, by call_without_deadline;
    /// Wait until one host acts on this node's records, and return whether it does.
    ///
    /// The host's proxies are not awaited. The result is false for a host that is down, or that has
    /// not caught up after several seconds; repeat the request to wait longer.
    ///
    /// - `node`: The node's name or ID.
    settle_node: POST "/v1/nodes/{node}/settle" (node) => bool, by call_without_deadline;
    /// Identify the Docker daemon that a node's agent serves.
    ///
    /// `overlayd up` compares it with the daemon that `docker` reaches on that host.
    ///
    /// - `node`: The node's name or ID.
    docker_daemon: GET "/v1/nodes/{node}/docker" (node) => DockerDaemon;
    /// Reserve the addresses that a replica keeps on a node.
    ///
    /// A repeated request gets the same addresses. The node releases them once it has no container
    /// with them and expects none.
    ///
    /// - `node`: The node's name or ID.
    reserve_addresses: POST "/v1/nodes/{node}/replica-addresses" (node), request: ReplicaAddressRequest => ReplicaAddresses, by call_without_deadline;
    /// Stream events as they happen.
    ///
    /// The stream has no history, and a slow reader loses the oldest events.
    events: GET "/v1/events" () => Lines<Event>, by lines;
    /// Get past events, merged from the logs of all members.
    event_history: POST "/v1/events/history" (), query: EventQuery => EventHistory;
    /// Get recent flows, merged from all members.
    ///
    /// A worker gets only the flows that involve its own endpoints.
    flows: POST "/v1/flows" (), query: FlowQuery => FlowHistory;
}
