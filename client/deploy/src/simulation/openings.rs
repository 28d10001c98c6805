//! Changes of networks that would lift a restriction of the old ones.

use std::rc::Rc;

use api::types::{Exposed, NetworkRequest, Policy, Protocol};
use serde_json::{Value, json};

use super::execution::{fails, succeeds};
use super::outcome::Command;
use super::project::File;
use super::quorum::killed_after;
use super::stacks::{on_networks, service, web, with};
use super::state::State;
use super::with_paused_clock;
use crate::model::IMAGE_LABEL;

fn on(networks: &[&str]) -> Value {
    on_networks(web("one"), networks)
}

fn isolating(mut file: Value, network: &str) -> Value {
    file["networks"][network]["x-overlayd"] = json!({"isolated": true});
    file
}

/// A policy on the network `a`, with these further fields.
fn policy(from: &str, to: &str, fields: Value) -> Policy {
    let mut row = json!({"id": "1", "network": "shop_a", "from": from, "to": to, "ports": []});
    for (key, value) in fields.as_object().into_iter().flatten() {
        row[key] = value.clone();
    }
    serde_json::from_value(row).expect("the API's form")
}

fn allow(from: &str, to: &str) -> Policy {
    let port = Exposed { first: 80, last: 80, protocol: Protocol::Tcp };
    Policy { ports: [port].into(), ..policy(from, to, json!({})) }
}

async fn deployed(file: Value, policies: Vec<Policy>) -> State {
    let mut state = succeeds(&State::new(), Command::Save, &File::new(file)).await.state;
    state.policies = policies;
    state
}

/// Requires a refusal with these `phrases` that changes nothing, and that the flag overrides.
async fn assert_refused(state: &State, command: Command, file: &Rc<File>, phrases: &[&str]) {
    let phrases = [phrases, &["would lift restrictions", "--lift-restrictions"]].concat();
    let refused = fails(state, command, file, &phrases).await;
    assert_eq!(refused.state.starts(), state.starts());
    assert_eq!(refused.state.records(), state.records());
    let mut intended = state.clone();
    intended.lifts_restrictions = true;
    succeeds(&intended, command, file).await;
}

#[test]
fn a_service_joins_a_network_only_with_the_restrictions_of_its_policies() {
    with_paused_clock(async {
        for target in ["web", "shop_web", "*", "shop-web-1"] {
            let state = deployed(on(&["a"]), vec![allow("proxy", target)]).await;
            for networks in [&["b"][..], &["a", "b"]] {
                let phrases = ["open to every client on shop_b", r#"allow_from: ["proxy:80/tcp"]"#];
                assert_refused(&state, Command::Up, &File::new(on(networks)), &phrases).await;
                let lists = json!({"allow_from": ["proxy:80/tcp"]});
                succeeds(&state, Command::Up, &File::new(with(on(networks), "x-overlayd", lists)))
                    .await;
            }
        }
    });
}

#[test]
fn a_policy_for_an_alias_that_the_new_version_lacks_does_not_count() {
    with_paused_clock(async {
        let aliased = with(on(&["a"]), "networks", json!({"a": {"aliases": ["site"]}}));
        let repeated = Policy { network: "shop_b".into(), ..allow("proxy", "site") };
        let state = deployed(aliased, vec![allow("proxy", "site"), repeated]).await;
        assert_refused(&state, Command::Up, &File::new(on(&["b"])), &["on shop_b"]).await;
    });
}

#[test]
fn a_policy_for_another_service_does_not_count() {
    with_paused_clock(async {
        let state = deployed(on(&["a"]), vec![allow("web", "db")]).await;
        succeeds(&state, Command::Up, &File::new(on(&["b"]))).await;
    });
}

#[test]
fn a_network_beside_an_isolated_one_must_be_isolated_too() {
    with_paused_clock(async {
        let mut state = deployed(isolating(on(&["a"]), "a"), Vec::new()).await;
        let added = isolating(on(&["a", "b"]), "a");
        let yaml = "  networks:\n    b:\n      x-overlayd:\n        isolated: true";
        assert_refused(&state, Command::Up, &File::new(added.clone()), &[yaml]).await;
        succeeds(&state, Command::Up, &File::new(isolating(added.clone(), "b"))).await;
        // This file lifts the isolation of `a` itself.
        succeeds(&state, Command::Up, &File::new(on(&["a", "b"]))).await;
        state.is_dry_run = true;
        assert_refused(&state, Command::Up, &File::new(added), &[yaml]).await;
    });
}

#[test]
fn a_service_leaves_a_network_only_with_the_lists_of_its_policies() {
    let outbound = policy("web", "outside", json!({"allow_to": ["192.0.2.1"]}));
    let inbound = policy("outside", "web", json!({"sources": ["192.0.2.1"]}));
    with_paused_clock(async {
        for (policy, key) in [(outbound, "allow_to"), (inbound, "sources")] {
            let state = deployed(on(&["a"]), vec![policy]).await;
            let state = succeeds(&state, Command::Up, &File::new(on(&["a", "b"]))).await.state;
            let yaml = format!(r#"{key}: ["192.0.2.1"]"#);
            assert_refused(&state, Command::Up, &File::new(on(&["b"])), &[&yaml]).await;
            let listed = with(on(&["b"]), "x-overlayd", json!({key: ["192.0.2.1"]}));
            succeeds(&state, Command::Up, &File::new(listed)).await;
        }
    });
}

#[test]
fn a_rollback_to_an_open_network_names_the_commands_that_close_it() {
    with_paused_clock(async {
        let first = File::new(on(&["b"]));
        let state = deployed(on(&["b"]), Vec::new()).await;
        let old_network = state.records().networks["shop_b"].clone();
        let mut state = succeeds(&state, Command::Save, &File::new(on(&["a"]))).await.state;
        state.policies.push(allow("proxy", "web"));
        let rollback = Command::Rollback(None);
        assert_refused(&state, rollback, &first, &["would create shop_b again"]).await;

        state.write(|records| _ = records.networks.insert("shop_b".into(), old_network));
        let command = "overlayd policy allow --network shop_b proxy web:80/tcp";
        assert_refused(&state, rollback, &first, &[command]).await;
        // A policy for one replica leaves the others open.
        state.policies.push(Policy { network: "shop_b".into(), ..allow("proxy", "shop-web-1") });
        fails(&state, rollback, &first, &[command]).await;
        state.policies.push(Policy { network: "shop_b".into(), ..allow("proxy", "web") });
        succeeds(&state, rollback, &first).await;
    });
}

#[test]
fn the_remedy_says_that_it_widens_a_policy_for_one_replica() {
    with_paused_clock(async {
        let state = deployed(on(&["a"]), vec![allow("proxy", "shop-web-1")]).await;
        let caveat = "this restricts all replicas of web";
        fails(&state, Command::Up, &File::new(on(&["b"])), &[caveat]).await;
    });
}

/// The file with `site` in place of `web`.
fn renamed(mut file: Value) -> Value {
    file["services"] = json!({"site": file["services"]["web"].take()});
    file
}

#[test]
fn a_renamed_service_moves_only_with_its_restrictions() {
    let outbound = policy("web", "outside", json!({"allow_to": ["192.0.2.1"]}));
    with_paused_clock(async {
        let moved = File::new(renamed(on(&["b"])));
        let state = deployed(isolating(on(&["a"]), "a"), Vec::new()).await;
        let cause = "site (in place of web) is isolated on shop_a";
        assert_refused(&state, Command::Up, &moved, &[cause]).await;
        succeeds(&state, Command::Up, &File::new(renamed(isolating(on(&["b"]), "b")))).await;

        let state = deployed(on(&["a"]), vec![allow("proxy", "web"), outbound]).await;
        let phrases = [cause, r#"allow_from: ["proxy:80/tcp"]"#, r#"allow_to: ["192.0.2.1"]"#];
        fails(&state, Command::Up, &moved, &phrases).await;
    });
}

#[test]
fn a_service_with_an_open_network_may_join_another_while_it_keeps_its_isolated_one() {
    let file = |networks: &[&str]| isolating(on(networks), "a");
    with_paused_clock(async {
        let state = deployed(file(&["a", "b"]), Vec::new()).await;
        succeeds(&state, Command::Up, &File::new(file(&["a", "b", "c"]))).await;
        let phrases = ["open to every client on shop_c"];
        fails(&state, Command::Up, &File::new(on(&["b", "c"])), &phrases).await;
    });
}

#[test]
fn an_open_network_may_not_connect_a_client_that_isolation_has_kept_out() {
    let file = |networks: &[&str], of_client: Value| {
        let mut file = isolating(on(networks), "a");
        let lists = json!({"allow_from": []});
        file["services"]["client"] =
            service("one", json!({"networks": of_client, "x-overlayd": lists}));
        file
    };
    with_paused_clock(async {
        let state = deployed(file(&["a", "b"], json!({"a": null})), Vec::new()).await;
        let joined = File::new(file(&["a", "b", "c"], json!({"a": null, "c": null})));
        fails(&state, Command::Up, &joined, &["web is isolated on shop_a"]).await;
    });
}

#[test]
fn the_old_file_deploys_after_a_killed_removal_of_an_open_network() {
    let file = |networks: &[&str]| isolating(on(networks), "a");
    with_paused_clock(async {
        let state = deployed(file(&["a", "b"]), Vec::new()).await;
        let killed = killed_after(&state, &File::new(file(&["a"])), 1).await;
        succeeds(&killed, Command::Save, &File::new(file(&["a", "b"]))).await;
    });
}

/// A file with one service on `b`, which is deployed without `--prune`.
fn unpruned(key: &str, image: &str) -> Rc<File> {
    let services = json!({"services": {key: service("one", json!({"image": image}))}});
    let mut file = File::new(on_networks(services, &["b"]));
    Rc::get_mut(&mut file).expect("the only reference").input.request.prune = false;
    file
}

#[test]
fn without_prune_only_the_same_image_counts_as_a_rename() {
    with_paused_clock(async {
        let state = deployed(isolating(on(&["a"]), "a"), Vec::new()).await;
        succeeds(&state, Command::Up, &unpruned("docs", "docs")).await;
        for image in ["app", "app:2"] {
            fails(&state, Command::Up, &unpruned("site", image), &["in place of web"]).await;
        }
    });
}

#[test]
fn a_service_without_containers_keeps_its_restrictions() {
    with_paused_clock(async {
        let mut state = deployed(on(&["a"]), vec![allow("proxy", "shop-web-1")]).await;
        state.hosts.values_mut().for_each(|docker| docker.containers.clear());
        fails(&state, Command::Up, &File::new(on(&["b"])), &["web is isolated on shop_a"]).await;
        fails(&state, Command::Up, &unpruned("site", "app"), &["in place of web"]).await;
    });
}

#[test]
fn without_prune_two_default_image_names_count_as_a_rename() {
    with_paused_clock(async {
        // The model has one image, so a label states the name that Compose gives a built one.
        let mut state = deployed(isolating(on(&["a"]), "a"), Vec::new()).await;
        for container in state.hosts.values_mut().flat_map(|docker| &mut docker.containers) {
            Rc::make_mut(&mut container.spec).labels.insert(IMAGE_LABEL.into(), "shop-web".into());
        }
        fails(&state, Command::Up, &unpruned("site", "shop-site"), &["in place of web"]).await;
        succeeds(&state, Command::Up, &unpruned("docs", "docs")).await;
    });
}

#[test]
fn a_policy_for_a_compose_label_can_be_repeated_on_the_new_network() {
    with_paused_clock(async {
        for target in ["com.docker.compose.service=web", "com.docker.compose.project=shop"] {
            let moved = File::new(on(&["b"]));
            let mut state = deployed(on(&["a"]), vec![allow("proxy", target)]).await;
            fails(&state, Command::Up, &moved, &["web is isolated on shop_a"]).await;
            state.policies.push(Policy { network: "shop_b".into(), ..allow("proxy", target) });
            succeeds(&state, Command::Up, &moved).await;
        }
    });
}

#[test]
fn a_label_that_policies_do_not_see_keeps_no_restriction() {
    with_paused_clock(async {
        for (name, value) in [("tier", "back".to_owned()), ("overlayd.tier", "x".repeat(256))] {
            let target = format!("{name}={value}");
            let ineffective = Policy { network: "shop_b".into(), ..allow("proxy", &target) };
            let state = deployed(on(&["a"]), vec![allow("proxy", "web"), ineffective]).await;
            let moved = File::new(with(on(&["b"]), "labels", json!({name: value})));
            fails(&state, Command::Up, &moved, &["open to every client on shop_b"]).await;
        }
    });
}

/// Creates the network `proxy` outside the project. In the model, its ID is its name.
fn add_proxy_network(state: &mut State, isolated: bool) {
    let network = NetworkRequest { name: "proxy".into(), isolated, ..NetworkRequest::default() };
    state.write(|records| _ = records.networks.insert("proxy".into(), Rc::new(network)));
}

#[test]
fn an_open_network_does_not_let_an_isolated_service_join_a_shared_or_physical_one() {
    let external = json!({"external": true, "name": "proxy"});
    let physical = json!({
        "driver": "macvlan", "driver_opts": {"parent": "eth0"},
        "ipam": {"config": [{"subnet": "192.0.2.0/24"}]},
    });
    with_paused_clock(async {
        let mut state = deployed(isolating(on(&["a", "b"]), "a"), Vec::new()).await;
        add_proxy_network(&mut state, false);
        for (network, name) in [(external, "proxy"), (physical, "shop_c")] {
            let mut file = isolating(on(&["a", "b", "c"]), "a");
            file["networks"]["c"] = network;
            let cause = format!("open to every client on {name}");
            fails(&state, Command::Up, &File::new(file), &[&cause]).await;
        }
    });
}

#[test]
fn a_network_is_checked_under_a_prefix_of_its_id() {
    let file = |reference: &str| {
        let mut file = on(&["b"]);
        file["networks"]["b"] = json!({"external": true, "name": reference});
        File::new(file)
    };
    with_paused_clock(async {
        let mut state = deployed(isolating(on(&["a"]), "a"), Vec::new()).await;
        // The model's hosts know networks only by name.
        state.is_dry_run = true;
        add_proxy_network(&mut state, false);
        fails(&state, Command::Up, &file("prox"), &["open to every client on proxy"]).await;
        add_proxy_network(&mut state, true);
        succeeds(&state, Command::Up, &file("prox")).await;
        fails(&state, Command::Up, &file("unknown"), &["open to every client on unknown"]).await;
    });
}

#[test]
fn a_killed_addition_of_a_network_does_not_waive_its_list() {
    with_paused_clock(async {
        let state = deployed(isolating(on(&["a"]), "a"), Vec::new()).await;
        let open = isolating(on(&["a", "b"]), "a");
        let listed = with(open.clone(), "x-overlayd", json!({"allow_from": []}));
        let killed = killed_after(&state, &File::new(listed), 1).await;
        fails(&killed, Command::Save, &File::new(open), &["open to every client on shop_b"]).await;
    });
}
