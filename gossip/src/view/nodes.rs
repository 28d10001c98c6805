//! Derives what each member says about itself: its facts, networks, lease and reports.

use std::collections::BTreeMap;
use std::sync::Arc;

use types::{NetworkId, NodeId};

use crate::body::{
    Body, FailedProbes, FailoverReport, FloatingClaims, HostNetworks, Kind, Lease, LostUplinks,
    NodeFacts, Participation, ReclaimPromise, Reports, RetirementAck, TunnelKey,
};
use crate::log::Log;
use crate::record::Record;
use crate::state::Node;
use crate::store::Store;

use super::changes::Changes;
use super::validation::{Validator, decode};

/// The members that `changes` affects, as they are now.
pub(super) fn changed(validator: &mut Validator<'_>, changes: &Changes<'_>) -> Vec<Node> {
    let store = validator.store;
    let members = validator.members;
    let affected = changes.nodes.iter().filter_map(|id| members.get(id));
    let mut nodes: BTreeMap<NodeId, Node> =
        affected.map(|node| (node.id, read_log(store, node.clone()))).collect();
    for record in changes.gone_of(Kind::Participation) {
        if let (Some(node), Ok(key)) = (nodes.get_mut(&record.origin), record.key().try_into()) {
            node.participations.remove(&NetworkId::from_bytes(key));
        }
    }
    for record in changes.added_of(Kind::Participation) {
        if let Some(participation) = validator.check::<Participation>(record)
            && let Some(node) = nodes.get_mut(&record.origin)
        {
            node.participations.insert(participation.network);
        }
    }
    report_invalid::<NodeFacts>(validator, changes);
    report_invalid::<HostNetworks>(validator, changes);
    report_invalid::<TunnelKey>(validator, changes);
    report_invalid::<ReclaimPromise>(validator, changes);
    report_invalid::<Lease>(validator, changes);
    report_invalid::<LostUplinks>(validator, changes);
    report_invalid::<FailedProbes>(validator, changes);
    report_invalid::<FloatingClaims>(validator, changes);
    report_invalid::<FailoverReport>(validator, changes);
    nodes.into_values().filter(|node| members.get(&node.id) != Some(node)).collect()
}

fn report_invalid<B: Body>(validator: &mut Validator<'_>, changes: &Changes<'_>) {
    for record in changes.added_of(B::KIND) {
        validator.check::<B>(record);
    }
}

/// Sets the fields that come from the log's size and from the node's singleton records.
fn read_log(store: &Store, mut node: Node) -> Node {
    let log = store.log(node.id);
    node.epoch = log.map_or(0, Log::epoch).max(1);
    node.written = log.map(Log::size).unwrap_or_default();
    node.share = store.share(node.id);
    node.facts = value::<NodeFacts>(log).map(|facts| {
        let mut facts = (**facts).clone();
        facts.others.truncate(NodeFacts::MAX_OTHERS);
        facts
    });
    let log = log.filter(|_| !node.is_overfull());
    let host_networks = value::<HostNetworks>(log).map(|networks| (**networks).clone().cut());
    node.host_networks = host_networks.unwrap_or_default();
    node.tunnel = value::<TunnelKey>(log).map(|tunnel| tunnel.key);
    node.lease = value::<Lease>(log).map(|lease| lease.seconds.max(*Lease::SECONDS.start()));
    node.acknowledged = value::<RetirementAck>(log).map(|ack| ack.digest);
    let has_whole_promise = |log: &&Log| {
        record(log, Kind::ReclaimPromise).is_some_and(|record| record.at() <= log.complete())
    };
    node.promise =
        value::<ReclaimPromise>(log.filter(has_whole_promise)).map(|promise| (**promise).clone());
    node.reports = Reports {
        lost_uplinks: report(log, &node.reports.lost_uplinks),
        failed_probes: report(log, &node.reports.failed_probes),
        floating: report(log, &node.reports.floating),
        failover: report(log, &node.reports.failover),
    };
    node
}

/// The report in `log`, or an empty one.
fn report<B: Body + Default + PartialEq>(log: Option<&Log>, before: &Arc<B>) -> Arc<B> {
    let empty = || if **before == B::default() { before.clone() } else { Arc::default() };
    value(log).map_or_else(empty, Arc::clone)
}

/// The valid value of a kind whose key is empty.
fn value<B: Body>(log: Option<&Log>) -> Option<&Arc<B>> {
    decode(record(log?, B::KIND)?).ok()
}

fn record(log: &Log, kind: Kind) -> Option<&Record> {
    log.get(&(kind as u16, Vec::new())).filter(|record| record.is_lasting())
}
