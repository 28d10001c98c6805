//! The check for ports in use that precedes an apply.

use std::net::TcpListener;

use api::types::{PortRequest, Published};
use gossip::service::PublishedPort;

use super::*;
use crate::ports::IN_USE;

fn publishing(port: PortRequest) -> ApplyRequest {
    let mut request = shop("203.0.113.0/24", &["web"]);
    request.services[0].ports = vec![port];
    request
}

fn fixed(port: u16) -> PortRequest {
    PortRequest { published: Published::Fixed(port), ..PortRequest::to(80) }
}

/// A server on every address, and its port.
fn server() -> (TcpListener, u16) {
    let server = TcpListener::bind("0.0.0.0:0").expect("a port is free");
    let port = server.local_addr().expect("bound").port();
    (server, port)
}

#[tokio::test]
async fn a_port_that_a_process_has_is_refused_on_each_node_that_would_publish_it() {
    let manager = Member::first().await;
    let worker = manager.admit(1, Role::Worker).await;
    manager.lets_workers("networks,services,ports").await;
    let (server, port) = server();
    // All members of this test run in one process.
    let owner = format!("(pid {})", std::process::id());
    for dry_run in [true, false] {
        for member in [&manager, &worker] {
            let request = ApplyRequest { dry_run, ..publishing(fixed(port)) };
            let error = refusal(apply(member.joined.caller(), request).await);
            assert_eq!(error.code, "port_taken");
            assert_eq!(error.causes.len(), 2, "{error:?}");
            for node in ["host0", "host1"] {
                let taken = |cause: &String| {
                    cause.starts_with(&format!("port 0.0.0.0:{port}/tcp is taken by "))
                        && cause.ends_with(&format!("{owner} on {node}"))
                };
                assert!(error.causes.iter().any(taken), "{error:?}");
            }
        }
    }
    let state = manager.joined.state();
    assert!(state.services.is_empty() && state.networks.is_empty(), "nothing was written");
    let on_one = PortRequest { nodes: ["host1".into()].into(), ..fixed(port) };
    let error = refusal(apply(manager.joined.caller(), publishing(on_one)).await);
    assert!(error.message.ends_with("on host1") && error.hint.is_some(), "{error:?}");
    // The service has no backends, so no node would publish a host-mode port.
    let where_it_runs = PortRequest { mode: api::types::PublishMode::Host, ..fixed(port) };
    let request = ApplyRequest { dry_run: true, ..publishing(where_it_runs) };
    assert_eq!(manager.applied(&request).await.len(), 2);

    let later = ApplyRequest { dry_run: true, ports_later: true, ..publishing(fixed(port)) };
    let answer = apply(worker.joined.caller(), later).await.expect("nothing in the way");
    let notices = answer.notices.iter().filter(|notice| notice.contains(" is taken by "));
    assert_eq!((answer.changes.len(), notices.count()), (2, 2), "{answer:?}");
    let question = vec![PublishedPort::new(port, 80)];
    let asked = IN_USE.ask(&worker.joined, manager.joined.id, &question);
    let refused = refusal(asked.await);
    assert_eq!(refused.code, "not_a_manager", "a worker learns nothing of others");
    for (from, to, code) in
        [(&worker, &manager, "bad_request"), (&manager, &worker, "not_a_manager")]
    {
        let asked = Call::<(), ()>::new("newer").ask(&from.joined, to.joined.id, &()).await;
        assert_eq!(refusal(asked).code, code);
    }

    drop(server);
    let created = manager.applied(&publishing(fixed(port))).await;
    assert_eq!(created, ["create shop_app", "create shop_web"]);
    // A port that the service already publishes is not checked again, even if it has been taken
    // since.
    let server = TcpListener::bind(("0.0.0.0", port)).expect("no keeper runs here");
    let mut request = publishing(fixed(port));
    request.services[0].local_first = true;
    assert_eq!(manager.applied(&request).await, ["update shop_web"]);
    drop(server);
    manager.stop().await;
    worker.stop().await;
}

#[tokio::test]
async fn a_port_that_may_be_chosen_is_one_that_nobody_has() {
    let manager = Member::first().await;
    let (_server, taken, free) = std::iter::repeat_with(server)
        .find_map(|(server, port)| {
            let next = port.checked_add(1)?;
            TcpListener::bind(("0.0.0.0", next)).ok().map(|_free| (server, port, next))
        })
        .expect("two ports beside each other");
    let either = PortRequest { published: Published::OneOf(taken, free), ..PortRequest::to(80) };
    manager.applied(&publishing(either)).await;
    let state = manager.joined.state();
    let ports = &find_service(&state, "web").expect("it was created").body.spec.ports;
    assert_eq!(ports.iter().map(|port| port.published).collect::<Vec<_>>(), [free]);

    let only = PortRequest { published: Published::OneOf(taken, taken), ..PortRequest::to(81) };
    let mut request = publishing(only);
    request.services[0].name = "other".into();
    assert_eq!(refusal(apply(manager.joined.caller(), request).await).code, "port_taken");
    manager.stop().await;
}

#[tokio::test]
async fn an_unreachable_node_is_reported_and_does_not_block_an_apply() {
    let manager = Member::first().await;
    let worker = manager.admit(1, Role::Worker).await;
    let (server, port) = server();
    drop(server);
    let mut other = shop("198.51.100.0/24", &[]);
    (other.project, other.networks[0].name) = ("other".into(), "other_app".into());
    manager.applied(&other).await;
    worker.sees(|state| state.find_network("other_app").is_some()).await;
    worker.endpoint("other_app", "own", "own").await;
    let state = worker.joined.state();
    let own = state.endpoints.values().next().expect("its own");
    let mut own = EndpointBody::clone(&own.body);
    own.ports = vec![PublishedPort::new(port, 80)];
    worker.joined.write(vec![own.draft()]).await.expect("a good disk");
    manager.sees(|state| state.endpoints.values().any(|e| !e.body.ports.is_empty())).await;
    let error = refusal(apply(manager.joined.caller(), publishing(fixed(port))).await);
    assert!(error.message.contains(" is taken by endpoint other_app/own"), "{error:?}");

    worker.stop().await;
    let applying = apply(manager.joined.caller(), publishing(fixed(port)));
    let answer = tokio::time::timeout(TIMEOUT, applying).await.expect("not blocked");
    let answer = answer.expect("no conflict");
    assert!(answer.applied);
    let named = |notice: &String| notice.starts_with("no response from host1: ");
    assert!(answer.notices.iter().any(named), "{:?}", answer.notices);
    manager.stop().await;
}
