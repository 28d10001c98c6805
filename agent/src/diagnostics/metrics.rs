//! This host's metrics, for Prometheus.
//!
//! `GET /metrics` serves them on the API socket and, if configured, on `--metrics-listen`. They are
//! collected on request from `status` and the traffic counters. A family without values is omitted.
//! Label values are operator-chosen names or come from a small fixed set.

mod cluster;
mod containers;
mod format;
mod listen;

use std::collections::BTreeMap;
use std::fmt;

use api::types::{LinkQuality, PeerQuality, Status};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::text::encode;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _, MetricEncoder};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

use crate::dataplane::reconcile::ReconcileStatus;
use crate::diagnostics::status;
use crate::services::traffic::{self, Counts};
use crate::state::Agent;

pub(crate) use format::respond;
pub(crate) use listen::run;

/// Collects all metrics, and encodes them as OpenMetrics 1.0.0.
pub(crate) async fn text(agent: &Agent) -> String {
    let (own, others) =
        tokio::join!(status::local_report(agent), status::peers::recent_cluster_problems(agent));
    let mut families = of_status(&own);
    families.extend(others.iter().flat_map(cluster::of_peers));
    families.extend(of_tunnels(&own.peers));
    families.extend(of_passes(&agent.dataplane.reconcile.status()));
    if let Ok(joined) = agent.joined() {
        let state = joined.state();
        let mut services: BTreeMap<String, Counts> = BTreeMap::new();
        // If the counters cannot be read, the other metrics are still served.
        for row in traffic::local_counters(&agent.dataplane, &state).await.unwrap_or_default() {
            let service = row.service.parse().ok().and_then(|id| state.services.get(&id));
            if let Some(service) = service {
                services.entry(service.name()).or_default().add(row.counts);
            }
        }
        families.extend(of_services(&services));
        families.extend(cluster::of_backends(&status::backends::service_health(agent, &state)));
        families.extend(cluster::of_failover(&status::failover::statuses(agent, &state)));
        let deployed = requests::crashes::services_on(&state, joined.id);
        families.extend(containers::families(&agent.docker.crashes.lock(), &deployed));
        families.extend(cluster::of_settings(&state));
        families.push(cluster::of_compaction(&state, &joined.members()));
    }
    written(Families(families))
}

/// A metric family: one value, or one for each set of labels.
#[derive(Debug)]
struct Family {
    name: &'static str,
    help: &'static str,
    kind: MetricType,
    values: Values,
    /// Whether the values are in millionths of the unit.
    is_micro: bool,
}

#[derive(Debug)]
enum Values {
    One(u64),
    Labelled(Vec<(Vec<(&'static str, String)>, u64)>),
}

impl Family {
    fn gauge(name: &'static str, help: &'static str) -> Self {
        Self { name, help, kind: MetricType::Gauge, values: Values::One(0), is_micro: false }
    }

    fn counter(name: &'static str, help: &'static str) -> Self {
        Self { kind: MetricType::Counter, ..Self::gauge(name, help) }
    }

    fn is(self, value: impl TryInto<u64>) -> Self {
        Self { values: Values::One(value.try_into().unwrap_or(u64::MAX)), ..self }
    }

    fn by<L: ToString>(self, label: &'static str, of: impl IntoIterator<Item = (L, u64)>) -> Self {
        let of = of.into_iter().map(|(value, figure)| (vec![(label, value.to_string())], figure));
        Self { values: Values::Labelled(of.collect()), ..self }
    }

    fn by_two<'a>(
        self,
        first: &'static str,
        second: &'static str,
        of: impl IntoIterator<Item = ([&'a str; 2], u64)>,
    ) -> Self {
        let of = of.into_iter().map(|([a, b], n)| (vec![(first, a.into()), (second, b.into())], n));
        Self { values: Values::Labelled(of.collect()), ..self }
    }
}

fn of_status(status: &Status) -> Vec<Family> {
    let members = &status.members;
    let plane = &status.data_plane;
    let mut families = vec![
        Family::gauge("build_info", "Version of the running agent")
            .by("version", [(&status.version, 1)]),
        Family::gauge("node_joined", "1 if this host belongs to a cluster")
            .is(u64::from(status.phase == "joined")),
        Family::gauge(
            "data_plane_in_sync",
            "1 if the kernel matched the desired state after the last reconcile pass",
        )
        .is(u64::from(plane.in_sync)),
        Family::gauge("data_plane_networks", "Overlay networks programmed on this host")
            .is(plane.networks),
        Family::gauge("data_plane_endpoints", "Endpoints on this host").is(plane.endpoints),
        Family::counter(
            "data_plane_dropped_frames",
            "Frames dropped by anti-spoofing rules or in the userspace WireGuard tunnel, by reason",
        )
        .by("reason", plane.dropped.iter().map(|(reason, frames)| (reason, *frames))),
    ];
    if status.cluster.is_some() {
        let states =
            [("alive", members.alive), ("suspect", members.suspect), ("down", members.down)];
        families.extend([
            Family::gauge(
                "cluster_members",
                "Cluster members by state as seen from this host, including itself",
            )
            .by("state", states.map(|(state, n)| (state, n as u64))),
            Family::gauge(
                "cluster_members_differing",
                "Members whose records differ from this host's",
            )
            .is(status.converged.differing.len()),
        ]);
    }
    if let Some(encryption) = &status.encryption {
        let up = encryption.tunnels.iter().filter(|t| t.handshake_seconds.is_some()).count();
        let states = [("up", up), ("down", encryption.tunnels.len() - up)];
        let tunnels = Family::gauge("encryption_tunnels", "WireGuard tunnels to other hosts");
        families.push(tunnels.by("state", states.map(|(state, n)| (state, n as u64))));
    }
    if let Some(fast_path) = &status.fast_path {
        let places = [("local", fast_path.local_endpoints), ("remote", fast_path.remote_endpoints)];
        families.extend([
            Family::gauge("fast_path_active", "1 if the eBPF fast path is loaded and up to date")
                .is(u64::from(fast_path.active)),
            Family::gauge("fast_path_endpoints", "Endpoints that the eBPF fast path reaches")
                .by("location", places.map(|(place, n)| (place, n as u64))),
        ]);
    }
    let mut problems = BTreeMap::new();
    for problem in &status.problems {
        *problems.entry(&problem.code).or_default() += 1;
    }
    let problem = Family::gauge("problems", "Problems that this host sees, by code");
    families.push(problem.by("code", problems));
    let severities = status
        .problems
        .iter()
        .filter_map(|problem| Some(([problem.code.as_str(), problem.severity.as_deref()?], 1)));
    let info =
        Family::gauge("problem_info", "1 for each code in `overlayd_problems`, with its severity");
    families.push(info.by_two("code", "severity", severities.collect::<BTreeMap<_, _>>()));
    families
}

fn of_tunnels(peers: &[PeerQuality]) -> [Family; 2] {
    let by = |family: Family, micros: fn(LinkQuality) -> u64| {
        let values =
            peers.iter().map(|peer| ([&*peer.node, &*peer.transport], micros(peer.quality)));
        Family { is_micro: true, ..family }.by_two("peer", "transport", values)
    };
    [
        by(
            Family::gauge("peer_loss_ratio", "Fraction of recent tunnel probes that were lost"),
            |quality| u64::from(quality.lost) * 1_000_000 / u64::from(quality.sent.max(1)),
        ),
        by(
            Family::gauge("peer_rtt_seconds", "Median round-trip time of recent tunnel probes"),
            |quality| quality.rtt_us.into(),
        ),
    ]
}

fn of_passes(status: &ReconcileStatus) -> [Family; 2] {
    let lasts = status.under_way().map_or(0, |lasts| lasts.as_secs());
    [
        Family::counter("data_plane_passes", "Completed reconcile passes").is(status.ended),
        Family::gauge(
            "data_plane_pass_seconds",
            "Duration of the running reconcile pass in seconds, or 0 if none is running",
        )
        .is(lasts),
    ]
}

fn of_services(services: &BTreeMap<String, Counts>) -> [Family; 3] {
    let by = |family: Family, count: fn(&Counts) -> u64| {
        family.by("service", services.iter().map(|(name, counts)| (name, count(counts))))
    };
    [
        by(
            Family::counter(
                "service_connections",
                "Connections to the service that this host load-balanced",
            ),
            |c| c.connections,
        ),
        by(
            Family::counter(
                "service_sent_bytes",
                "Bytes sent by clients on connections that this host load-balanced",
            ),
            |c| c.sent_bytes,
        ),
        by(
            Family::counter(
                "service_received_bytes",
                "Bytes received by clients on connections that this host load-balanced",
            ),
            |c| c.received_bytes,
        ),
    ]
}

/// The families in output order.
#[derive(Debug)]
struct Families(Vec<Family>);

impl Collector for Families {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        for Family { name, help, kind, values, is_micro } in &self.0 {
            let write = |encoder: MetricEncoder<'_>, value: u64| match kind {
                MetricType::Counter => ConstCounter::new(value).encode(encoder),
                _ if *is_micro => ConstGauge::new(value as f64 / 1e6).encode(encoder),
                _ => ConstGauge::new(value).encode(encoder),
            };
            match values {
                Values::One(value) => {
                    write(encoder.encode_descriptor(name, help, None, *kind)?, *value)?;
                }
                Values::Labelled(of) if of.is_empty() => {}
                Values::Labelled(of) => {
                    let mut family = encoder.encode_descriptor(name, help, None, *kind)?;
                    for (labels, value) in of {
                        write(family.encode_family(labels)?, *value)?;
                    }
                }
            }
        }
        Ok(())
    }
}

fn written(families: Families) -> String {
    let mut registry = Registry::with_prefix("overlayd");
    registry.register_collector(Box::new(families));
    let mut text = String::new();
    // Writing to a `String` cannot fail.
    let _ = encode(&mut text, &registry);
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_families_are_omitted_and_labels_are_escaped() {
        let families = vec![
            Family::gauge("a", "One").is(7_u64),
            Family::counter("b", "None").by("x", Vec::<(&str, u64)>::new()),
            Family::counter("c", "Two").by("x", [("\"1\"\n", 1), ("2", 2)]),
        ];
        let text = "# HELP overlayd_a One\n# TYPE overlayd_a gauge\noverlayd_a 7\n\
            # HELP overlayd_c Two\n# TYPE overlayd_c counter\n\
            overlayd_c_total{x=\"\\\"1\\\"\\n\"} 1\noverlayd_c_total{x=\"2\"} 2\n# EOF\n";
        assert_eq!(written(Families(families)), text);
    }
}
