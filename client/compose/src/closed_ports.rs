//! The ports that a file states and overlayd does not publish, because their service has only
//! internal networks.
//!
//! The service's definition lists their targets in a label. They thus stay part of its contract,
//! and its version is that of an existing container whose ports were published.

use api::types::{PortRequest, Protocol, ServiceRequest};

/// The label with the closed ports. Its value is a list such as `80-80/tcp,5000-5009/udp`.
pub const CLOSED_PORTS_LABEL: &str = "io.overlayd.closed-ports";

/// Lists the targets of `ports` in the definition.
pub(super) fn record(service: &mut ServiceRequest, ports: &[PortRequest]) {
    // The agent drops SCTP ports, so no contract has them.
    let ports = ports.iter().filter(|port| port.protocol != Protocol::Sctp);
    let ranges = Vec::from_iter(ports.map(|port| {
        let last = port.target.saturating_add(port.count.saturating_sub(1));
        format!("{}-{last}/{}", port.target, port.protocol)
    }));
    service.labels.insert(CLOSED_PORTS_LABEL.into(), ranges.join(","));
}

/// The container ports of a definition's closed ports, each as `PORT/PROTOCOL`.
pub fn closed_targets(service: &ServiceRequest) -> impl Iterator<Item = String> {
    let ranges =
        service.labels.get(CLOSED_PORTS_LABEL).into_iter().flat_map(|list| list.split(','));
    ranges.filter_map(expand).flatten()
}

fn expand(range: &str) -> Option<impl Iterator<Item = String>> {
    let (range, protocol) = range.split_once('/')?;
    let (first, last) = range.split_once('-')?;
    let targets = first.parse::<u16>().ok()?..=last.parse().ok()?;
    Some(targets.map(move |target| format!("{target}/{protocol}")))
}
