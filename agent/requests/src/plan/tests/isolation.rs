//! What `apply` does to a network that a file or an operator has isolated.

use super::*;
use crate::isolation::{ISOLATED_BY, isolate, undo};

fn file(isolated: bool) -> ApplyRequest {
    let mut request = shop(&["app"], Vec::new());
    request.networks[0].isolated = isolated;
    request
}

fn settings(cluster: &mut Cluster) -> &mut NetworkSettings {
    &mut cluster.state.networks.values_mut().next().expect("one network").settings
}

/// Applies a file on a manager. Returns whether the network is isolated afterwards, and the
/// notices.
fn apply(cluster: &mut Cluster, request: &ApplyRequest) -> (bool, String) {
    let mut plan = of_apply(&cluster.state, request, manager(cluster)).expect("a valid request");
    if let Some(next) = plan.settings.pop() {
        *settings(cluster) = next;
    }
    (settings(cluster).isolated, plan.notices.concat())
}

#[test]
fn no_file_lifts_an_operators_isolation() {
    let mut cluster = cluster_with(&file(false));
    let (operator, worker) = (cluster.node(0), cluster.node(2));
    isolate(settings(&mut cluster), operator);
    let again = of_apply(&cluster.state, &file(false), requester(&cluster.state, worker));
    assert!(again.expect("nothing to change").changes.is_empty());

    let mut changed = file(false);
    changed.networks[0].mtu = Some(1300);
    assert_eq!(applied(&cluster, &changed), ["update network app; mtu: - -> 1300"]);
    let (is_isolated, notices) = apply(&mut cluster, &changed);
    assert!(is_isolated && notices.contains("policy isolate app --undo"), "{notices}");
    assert_eq!(apply(&mut cluster, &file(true)), (true, String::new()));
    assert!(apply(&mut cluster, &file(false)).0, "the file has taken the isolation over");

    undo(settings(&mut cluster));
    assert!(applied(&cluster, &file(false)).is_empty());
}

#[test]
fn a_file_lifts_its_own_isolation_with_a_notice() {
    let mut cluster = cluster_with(&file(false));
    // The label has no effect if a stored record has kept it, or if the file sets it.
    settings(&mut cluster).labels.insert(ISOLATED_BY.into(), "operator".into());
    let mut closed = file(true);
    closed.networks[0].labels.insert(ISOLATED_BY.into(), "operator".into());
    assert_eq!(apply(&mut cluster, &closed), (true, String::new()));
    let (is_isolated, notices) = apply(&mut cluster, &file(false));
    assert!(!is_isolated && notices.contains("opens network app"), "{notices}");
}
