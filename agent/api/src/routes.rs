//! Every endpoint of the API, once: each line makes the [`Route`] that the agent answers, and the method of [`Client`] that asks it.
//!
//! An error is a status of 400 (bad request), 403, 404, 409 (conflict), 503 (not now) or 500 with a [`Failure`](crate::error::Failure).

#![expect(non_upper_case_globals, reason = "a route is called as the method that asks it")]

use hyper::Method;

use crate::client::{Client, ClientError, Lines, encode, fill};
use crate::route::Route;
use crate::types::*;

/// `name: METHOD "path" (segments of the path) ? flag, body: Type => Answer, by HOW;`
macro_rules! routes {
    (@how $client:ident, $request:expr) => { $client.ask($request) };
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

        /// Each fails as [`ClientError`] says.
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

/// A type, once for each name.
macro_rules! kind {
    ($name:ident, $type:ty) => {
        $type
    };
}

routes! {
    /// This node, its cluster, and what is wrong.
    status: GET "/v1/status" () => Status;
    /// Makes a cluster of one.
    init: POST "/v1/init" (), request: InitRequest => InitAnswer;
    /// Joins a cluster; answers in NDJSON, whose last line is `Joined` or `Failed`.
    join: POST "/v1/join" (), request: JoinRequest => Lines<JoinProgress>, by lines;
    /// Leaves the cluster for good.
    leave: POST "/v1/leave" () => Done;
    /// Gives up this machine's identity, which another one keeps.
    new_identity: POST "/v1/new-identity" () => Done;
    /// Has this node go on from what its disk holds, though no other member answers.
    trust_disk: POST "/v1/trust-disk" () => Done;
    /// A backup of this node. It holds the node's private keys.
    backup: POST "/v1/backup" () => BackupAnswer;
    /// Changes settings of the cluster.
    set: POST "/v1/settings" (), request: SettingsRequest => Done;
    /// Raises the cluster's protocol level to the highest that every member supports. This cannot be undone.
    raise_level: POST "/v1/cluster/raise-level" () => RaisedLevel;
    /// Gives the agent's tunnels a new key.
    rotate_key: POST "/v1/key/rotate" () => Done;

    /// The members.
    nodes: GET "/v1/nodes" () => Vec<Node>;
    /// Removes a node for good.
    remove_node: DELETE "/v1/nodes/{node}" (node) ? force => RemovedNode;
    /// Makes a worker a manager.
    promote: POST "/v1/nodes/{node}/promote" (node), request: PromoteRequest => Node;
    /// Makes a manager a worker.
    demote: POST "/v1/nodes/{node}/demote" (node) => Node;
    /// Takes all endpoints of a node out of what gets new flows, or puts them back.
    drain_node: POST "/v1/nodes/{node}/drain" (node), request: DrainRequest => Done;
    /// Who waits to be let in, at this node.
    joins: GET "/v1/joins" () => Vec<PendingJoin>;
    /// Lets in the node that shows `code`.
    approve: POST "/v1/joins/{code}/approve" (code), request: ApproveRequest => PendingJoin;
    /// Turns away the node that shows `code`.
    reject: POST "/v1/joins/{code}/reject" (code) => PendingJoin;
    /// The tokens.
    tokens: GET "/v1/tokens" () => Vec<Token>;
    /// Mints a token.
    create_token: POST "/v1/tokens" (), request: TokenRequest => MintedToken;
    /// Revokes a token.
    revoke_token: DELETE "/v1/tokens/{id}" (id) => Done;

    /// The networks.
    networks: GET "/v1/networks" () => Vec<Network>;
    /// A network, by name or id.
    network: GET "/v1/networks/{name}" (name) => NetworkDetail;
    /// Creates a network.
    create_network: POST "/v1/networks" (), request: NetworkRequest => Network;
    /// Removes a network, by name or id.
    remove_network: DELETE "/v1/networks/{name}" (name) => Done;
    /// Has the endpoints of a network reach each other only as policies allow, or as they like again.
    isolate: POST "/v1/networks/{name}/isolate" (name), request: SettingRequest => Done;
    /// Has all hosts remember who connects to whom on a network, or forget it.
    watch: POST "/v1/networks/{name}/watch" (name), request: SettingRequest => Done;
    /// Who holds what of each index space.
    ipam: GET "/v1/ipam" () => Vec<RingStatus>;

    /// What lets endpoints reach others, or closes them.
    policies: GET "/v1/policies" () => Vec<Policy>;
    /// Lets endpoints of a network reach others there.
    allow: POST "/v1/policies" (), request: PolicyRequest => Policy;
    /// Ends a policy, by its id or the start of that.
    remove_policy: DELETE "/v1/policies/{id}" (id) => Done;
    /// Whether one party reaches another, and what decides.
    test_policy: POST "/v1/policies/test" (), request: PolicyTest => PolicyVerdict;
    /// Who was refused by policies, as all members have counted it.
    refused: GET "/v1/flows/refused" () => Flows;
    /// Who connects to whom on networks that are watched.
    seen: GET "/v1/flows/seen" () => Flows;

    /// The endpoints of the whole cluster, or this host's `own`.
    endpoints: GET "/v1/endpoints" () ? own => Vec<Endpoint>;
    /// An endpoint, by name, `network/name` or id.
    endpoint: GET "/v1/endpoints/{*name}" (name) => Endpoint;
    /// Attaches a sandbox of this node to a network.
    attach: POST "/v1/endpoints" (), request: AttachRequest => Endpoint;
    /// Drains an endpoint of this node that is about to be detached.
    drain_endpoint: POST "/v1/drain" (), request: DrainEndpointRequest => Drained;
    /// Detaches an endpoint of this node, by name, `network/name` or id.
    detach: DELETE "/v1/endpoints/{*name}" (name) => Done;

    /// Makes a project's networks and services what they should be, or says what that would change.
    apply: POST "/v1/apply" (), request: ApplyRequest => ApplyAnswer;
    /// Removes services and networks of a project, or says what that would change.
    remove: POST "/v1/remove" (), request: RemoveRequest => ApplyAnswer;
    /// The services.
    services: GET "/v1/services" () => Vec<Service>;
    /// A service with what serves it, by full name, name or id.
    service: GET "/v1/services/{name}" (name) => ServiceDetail;
    /// What serves a service.
    backends: GET "/v1/services/{name}/ps" (name) => Vec<Backend>;
    /// Removes a service, by full name, name or id.
    remove_service: DELETE "/v1/services/{name}" (name) => Done;
    /// Has a service of one replica serve on another node.
    move_service: POST "/v1/services/{name}/move" (name), request: MoveRequest => Done;
    /// Takes a backend of a service out of what gets new flows, or puts it back.
    drain_backend: POST "/v1/services/{name}/backends/{backend}/drain" (name, backend), request: DrainRequest => Backend;
    /// What comes and goes by services, as all members have counted it.
    traffic: GET "/v1/traffic" () => Traffic;

    /// Has hosts try each other.
    test: POST "/v1/test" (), request: TestRequest => Vec<Pair>;
    /// What the reconciler would do now.
    plan: GET "/v1/plan" () => PlanAnswer;
    /// Compares kernel and intent, and with `repair` makes them equal.
    verify: POST "/v1/verify" () ? repair => PlanAnswer;
    /// Waits for a condition, for as long as the request says.
    wait: POST "/v1/wait" (), request: WaitRequest => Done, by ask_patiently;
    /// What happens from now on, in NDJSON.
    events: GET "/v1/events" () => Lines<Event>, by lines;
}
