//! The labels and conventions of Docker Compose.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use types::spec::{Selector, check_name};

use crate::types::NetworkRequest;

/// The names of the networks that Docker always has.
pub const ENGINE_NETWORKS: [&str; 3] = ["bridge", "host", "none"];
/// The network label that holds Docker's option `host_binding_ipv4`: the default host address for
/// published ports.
pub const HOST_BINDING: &str = "overlayd.host_binding";

/// The default host address for published ports, from a network's labels.
pub fn host_binding(labels: &BTreeMap<String, String>) -> Option<IpAddr> {
    labels.get(HOST_BINDING)?.parse().ok()
}

/// The sort key by which Docker picks a container's gateway network, which publishes its ports. The
/// lowest wins.
pub fn gateway_order(is_internal: bool, name: &str) -> (bool, &str) {
    (is_internal, name)
}

/// The label with the project of a container or network.
pub const PROJECT: &str = "com.docker.compose.project";
/// The label with a container's service.
pub const SERVICE: &str = "com.docker.compose.service";
/// The label with a network's key in the Compose file. Compose does not treat a network without it
/// as its own.
pub const NETWORK: &str = "com.docker.compose.network";
/// The label with a hash of a network's settings. If it differs, Compose stops the containers and
/// recreates the network.
pub const CONFIG_HASH: &str = "com.docker.compose.config-hash";
/// The label that is `True` on a one-off container.
const ONE_OFF: &str = "com.docker.compose.oneoff";
/// The prefix of all Compose labels.
pub const PREFIX: &str = "com.docker.compose.";
/// The label with the name of a container's task, in the Swarm dialect.
pub const TASK_NAME: &str = "com.docker.swarm.task.name";
/// The service label with the alias that is the fixed `hostname` of a Swarm file. That alias
/// resolves to the service's containers, not to its VIP.
pub const HOSTNAME: &str = "io.overlayd.hostname";
/// The label of the containers that `overlayd up` starts. Its value is `true`.
pub const STARTED_BY_UP: &str = "overlayd.up";
/// The label of the networks that `overlayd swarm import` creates. Its value is `true`.
pub const IMPORTED: &str = "io.overlayd.imported";
/// The label of the standbys that `overlayd up` creates. Its value is `true`.
pub const STANDBY: &str = "overlayd.standby";
/// The label with a replica's slot, in the Swarm dialect.
pub const SLOT: &str = "io.overlayd.slot";
/// The label of the containers whose mounts do not tie them to their host. Its value is `true`.
pub const STATELESS: &str = "io.overlayd.stateless";
/// The image's name in the project's files, on a container that was created from a release's tag.
pub const IMAGE: &str = "io.overlayd.image";
/// The label of the containers that their agent restarts when they stay unhealthy. Its value is
/// `true`.
pub const RESTART_UNHEALTHY: &str = "io.overlayd.restart-unhealthy";
/// The label with `x-overlayd.drain` in milliseconds, on the containers that an agent may drain.
pub const DRAIN_MS: &str = "io.overlayd.drain-ms";
/// The label with the ID of the pruned container that a rollback has created this one for.
pub const ORIGINAL: &str = "io.overlayd.original";
/// The label with the short ID of the pruned container that an agent has created this one for. The
/// IDs of its predecessors follow, separated by commas.
pub const RECREATED_FROM: &str = "io.overlayd.recreated-from";
/// The label with the name under which a replica's addresses are reserved on its host.
pub const ADDRESS_HOLDER: &str = "io.overlayd.address-holder";
/// The label with a replica's reserved addresses, separated by commas.
pub const ADDRESSES: &str = "io.overlayd.addresses";

/// The most labels that an endpoint takes from its container.
pub const MAX_ENDPOINT_LABELS: usize = 32;
/// The maximum length of such a label's name or value, in bytes.
pub const MAX_ENDPOINT_LABEL_BYTES: usize = 255;

/// Those `labels` of a container that the agent copies to its endpoints. Policies and selectors see
/// no others.
pub fn endpoint_labels(labels: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    let is_copied = |name: &str, value: &str| {
        let is_known = name.starts_with("overlayd.") || name == PROJECT || name == SERVICE;
        is_known && name.len().max(value.len()) <= MAX_ENDPOINT_LABEL_BYTES
    };
    let copied = labels.iter().filter(|(name, value)| is_copied(name, value));
    copied.take(MAX_ENDPOINT_LABELS).map(|(name, value)| (name.clone(), value.clone())).collect()
}

/// The [`ADDRESSES`] of a container with these labels.
pub fn reserved_addresses(labels: &BTreeMap<String, String>) -> impl Iterator<Item = IpAddr> {
    let listed = labels.get(ADDRESSES).into_iter().flat_map(|list| list.split(','));
    listed.filter_map(|address| address.parse().ok())
}

/// The [`ADDRESS_HOLDER`] of a node's replica without a slot, counted from 1.
pub fn slotless_holder(number: u32) -> String {
    if number == 1 { FIRST_HOLDER.to_owned() } else { format!("{HOLDER_PREFIX}{number}") }
}

/// Whether `holder` is a slot or a [`slotless_holder`]. Any other is a container's unique tag, which
/// the requests of its siblings cannot list before that container exists.
pub fn is_numbered_holder(holder: &str) -> bool {
    holder == FIRST_HOLDER || holder.trim_start_matches(HOLDER_PREFIX).parse::<u32>().is_ok()
}

// Containers' labels store these names.
const FIRST_HOLDER: &str = "only";
const HOLDER_PREFIX: &str = "extra-";

/// The name of a replica or a standby. It is displayed as `stack ps` lists it: `shop_db.2`,
/// `shop_web.standby`, or `shop_web.h1` without a slot.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReplicaName<'a> {
    /// The service's full name.
    pub service: &'a str,
    /// The replica's slot.
    pub slot: Option<u32>,
    /// Whether the container is a standby.
    pub is_standby: bool,
    /// The container's node.
    pub node: &'a str,
}

impl<'a> ReplicaName<'a> {
    /// The name of a service's slot, which does not depend on its node.
    pub fn for_slot(service: &'a str, slot: u32) -> Self {
        Self { service, slot: Some(slot), ..Self::default() }
    }
}

impl fmt::Display for ReplicaName<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { service, node, .. } = self;
        match self.slot {
            _ if self.is_standby => write!(formatter, "{service}.standby"),
            Some(slot) => write!(formatter, "{service}.{slot}"),
            None => write!(formatter, "{service}.{node}"),
        }
    }
}

/// The [`ReplicaName`] of a deployed container on `node`. `label` looks up the container's labels.
pub fn replica_name<'a>(label: impl Fn(&str) -> Option<&'a String>, node: &str) -> Option<String> {
    let is_one_off = label(ONE_OFF).is_some_and(|value| value.eq_ignore_ascii_case("true"));
    label(STARTED_BY_UP).filter(|_| !is_one_off)?;
    let service = format!("{}_{}", label(PROJECT)?, label(SERVICE)?).to_lowercase();
    let slot = label(SLOT).and_then(|slot| slot.parse::<u32>().ok());
    let name = ReplicaName { service: &service, slot, is_standby: label(STANDBY).is_some(), node };
    // A worker chooses its labels, and the name appears in messages.
    check_name(&service).then(|| name.to_string())
}

/// The start of the paths that lock a project on a node.
pub fn lock_prefix(node_id: &str, project: &str) -> String {
    format!("/tmp/overlayd-{node_id}-{project}")
}

/// What `overlayd up` puts into the name of a container that it has parked.
pub fn parking_mark(container_id: &str) -> String {
    format!("-replaced-{container_id:.12}-")
}

/// The end of [`proxy_delay`], which is for the requests in flight. A proxy that is still reloading
/// when it begins is awaited first.
pub const IN_FLIGHT_DELAY: Duration = Duration::from_secs(1);

/// How long to wait for proxies to use a change, after the cluster took `settling` to learn it.
/// Proxies on hosts that were slow to settle are slow too.
pub fn proxy_delay(settling: Duration) -> Duration {
    reload_delay(settling) + IN_FLIGHT_DELAY
}

/// The start of [`proxy_delay`], within which a proxy begins its reload.
pub fn reload_delay(settling: Duration) -> Duration {
    // Traefik applies at most one change in 2 s.
    const THROTTLE: Duration = Duration::from_secs(2);
    const MAX_EXTENSION: Duration = Duration::from_secs(3);
    THROTTLE + settling.min(MAX_EXTENSION)
}

/// The default backend selectors of a service. They match endpoints started with `--service` and
/// its name or full name, and Compose containers of the same project. `key` is the service's key in
/// the Compose file.
pub fn default_select(project: &str, key: &str, name: &str) -> Vec<Selector> {
    let labels = [(PROJECT, project), (SERVICE, key)];
    let labels = labels.map(|(label, value)| (label.to_owned(), value.to_owned()));
    vec![
        Selector::service(name),
        Selector::service(format!("{project}_{name}")),
        Selector::labels(labels.into()),
    ]
}

/// The name that Compose gives a network whose file sets no `name`: `PROJECT_KEY`. `None` if the
/// network has no Compose key.
pub fn network_name(project: &str, network: &NetworkRequest) -> Option<String> {
    network.labels.get(NETWORK).map(|key| format!("{project}_{key}"))
}
