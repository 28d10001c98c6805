//! Tests that `allow_to` is blamed only for what it denies.

use gossip::service::{AllowList, PublishedPort};

use super::*;

/// The path of `web`, which may reach only `api.test:443`, to a name of 203.0.113.1.
fn restricted(to: &str, port: u16, change: impl FnOnce(&mut SourceFacts)) -> (Case, Path) {
    let mut case = Case::new();
    case.cluster.state.networks.get_mut(&case.app).expect("made").settings.allow_to =
        AllowList::parse(["api.test:443"]).ok();
    (case.request.to, case.request.port) = (to.into(), Some(port));
    let (state, this) = (&case.cluster.state, case.cluster.node(0));
    let client = Client::find(state, this, "web").expect("the client");
    let mut source = SourceFacts {
        dns: Some(DnsFacts::Lookup { reply: answer(&["203.0.113.1"]), upstreams: Vec::new() }),
        resolution: Some(Resolution::Direct),
        default_route: Some(client.endpoint.body.id),
        ..SourceFacts::default()
    };
    change(&mut source);
    let unreachable = &Unreachable::default();
    let path = Planner { state, this, unreachable, request: &case.request, events: &[] }.inside(
        &client,
        &Ok(source),
        false,
    );
    (case, path)
}

#[test]
fn without_a_trace_only_a_certain_denial_fails() {
    for (to, port, resolution, outcome, expected) in [
        ("api.test", 443, Resolution::Direct, Outcome::Refused, StageResult::Ok),
        ("api.test", 443, Resolution::Hosts, Outcome::Refused, StageResult::NotChecked),
        ("api.test", 80, Resolution::Direct, Outcome::Refused, StageResult::Failed),
        ("api.test", 80, Resolution::Direct, CONNECTED, StageResult::Warning),
        ("203.0.113.1", 443, Resolution::Direct, Outcome::Refused, StageResult::NotChecked),
        ("203.0.113.1", 443, Resolution::Direct, CONNECTED, StageResult::Ok),
    ] {
        let (case, path) = restricted(to, port, |source| source.resolution = Some(resolution));
        assert!(path.flows(&case.cluster.state, path.origin).is_empty(), "no fast path");
        let (_, stages) = case.judge_path(&path, |facts| facts.connections = Ok(vec![outcome]));
        assert!(with(&stages, expected).contains(&"policy"), "{to}:{port} {stages:#?}");
    }
}

#[test]
fn a_published_port_is_denied_unless_the_sandbox_forwards_it() {
    for (interface, expected) in
        [(None, StageResult::NotChecked), (Some("eth0".into()), StageResult::Failed)]
    {
        let mut case = Case::new();
        let (app, cluster) = (case.app, &mut case.cluster);
        cluster.state.networks.get_mut(&app).expect("made").settings.allow_to =
            AllowList::parse(["api.test:443"]).ok();
        let service = cluster.service(0, app, "admin", "10.0.0.200");
        cluster.publish(service, vec![PublishedPort { interface, ..PublishedPort::new(8080, 80) }]);
        (case.request.to, case.request.port) = ("192.0.2.2".into(), Some(8080));
        let path = case.path();
        let (_, stages) =
            case.judge_path(&path, |facts| facts.connections = Ok(vec![Outcome::Refused]));
        assert!(with(&stages, expected).contains(&"policy"), "{stages:#?}");
        let traced = path.namespaces(&case.cluster.state, path.prober);
        assert!(traced.contains(&Table::Network), "the client's router is not traced");
    }
}

#[test]
fn a_name_is_blamed_on_the_list_only_if_it_is_unlisted() {
    for (to, cause) in [("api.test", "upstream DNS"), ("other.test", "allow_to of network app")] {
        let dns = DnsFacts::Lookup { reply: DnsReply::NxDomain, upstreams: Vec::new() };
        let (case, path) = restricted(to, 80, |source| source.dns = Some(dns));
        let (_, stages) = case.judge_path(&path, |_| {});
        assert!(message(&stages, "dns").contains(cause), "{stages:#?}");
    }
}

#[test]
fn an_unidentified_client_fails_at_the_source() {
    let (case, path) = restricted("api.test", 443, |source| source.awaits_identity = true);
    let (_, stages) =
        case.judge_path(&path, |facts| facts.connections = Ok(vec![Outcome::TimedOut]));
    assert_eq!(with(&stages, StageResult::Failed), ["source", "connection"]);
}
