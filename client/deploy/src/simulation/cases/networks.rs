//! Updates and rollbacks that change networks, or move a restriction between a network and a service.

use serde_json::{Value, json};

use crate::release::network_settings::{self, LaterFiles};
use crate::simulation::access::{allowed_clients, allowed_destinations};
use crate::simulation::execution::{run, up};
use crate::simulation::exploration::Case;
use crate::simulation::faults::Fault;
use crate::simulation::outcome::{Command, Outcome};
use crate::simulation::project::File;
use crate::simulation::sampling::sample;
use crate::simulation::stacks::*;
use crate::simulation::state::State;
use crate::simulation::with_paused_clock;

/// A file with `web`, which has the `own` settings, on a network with the `shared` ones.
fn file(page: &str, own: Value, shared: Value) -> Value {
    file_on("default", page, own, shared)
}

fn file_on(network: &str, page: &str, own: Value, shared: Value) -> Value {
    let single = with(with(web(page), "deploy", replicas(1)), "x-overlayd", own);
    let mut file = on_network(single, network);
    file["networks"][network]["x-overlayd"] = shared;
    file
}

fn open() -> Value {
    json!({})
}

fn closed_network() -> Value {
    json!({"allow_to": ["192.0.2.1"], "isolated": true})
}

fn closed_service() -> Value {
    json!({"allow_to": ["192.0.2.1", "192.0.2.2"], "allow_from": ["proxy"]})
}

fn kept_settings() -> Value {
    json!({"discovery": true, "discovery_labels": ["tier"], "ipv4_only_dns": false})
}

async fn succeed(state: &State, command: Command, file: &Value) -> Outcome {
    let outcome = run(state, command, &File::new(file.clone()), None).await;
    assert!(matches!(outcome.result, Some(Ok(()))), "{}", outcome.output);
    assert!(outcome.violations.is_empty(), "{:?}", outcome.violations);
    outcome
}

/// Each run also checks the invariants of `invariants::restrictions`.
#[test]
fn every_change_of_restrictions_is_deployed_and_rolled_back() {
    let variants = [
        ("a", open(), open()),
        ("a", open(), closed_network()),
        ("a", closed_service(), open()),
        ("a", closed_service(), json!({"allow_to": ["192.0.2.3"], "isolated": true})),
        ("a", json!({"allow_to": []}), json!({"allow_to": ["192.0.2.4"]})),
        ("b", open(), closed_network()),
        ("b", closed_service(), open()),
    ];
    let variant = |index: usize, page: &str| {
        let (network, own, shared) = variants[index].clone();
        file_on(network, page, own, shared)
    };
    let mut report = String::new();
    with_paused_clock(async {
        for old in 0..variants.len() {
            let mut start = up(&State::new(), variant(old, "one")).await.state;
            start.lifts_restrictions = true;
            // With this rotation, the sample has each variant as a successor too.
            let others = (1..variants.len()).map(|offset| (old + offset) % variants.len());
            for new in sample(others, 2) {
                for (name, next, ending) in [
                    ("update", variant(new, "two"), "is deployed"),
                    ("crash", variant(new, "broken"), "was rolled back"),
                    ("late failure", with_failure(variant(new, "two")), "was rolled back"),
                    ("same version", with_failure(variant(new, "one")), "was rolled back"),
                ] {
                    let Outcome { output, violations, .. } = up(&start, next).await;
                    assert!(output.contains(ending), "{old} to {new}, {name}: {output}");
                    if !violations.is_empty() {
                        report += &format!("{old} to {new}, {name}: {violations:?}\n");
                    }
                }
            }
        }
    });
    assert!(report.is_empty(), "{report}");
}

#[test]
fn rollback_of_a_first_isolation() {
    let next = file("two", json!({"allow_from": ["proxy"]}), closed_network());
    Case::update(file("one", open(), open()), with_failure(next)).check(&[
        Fault::Error,
        Fault::LostReply,
        Fault::Death,
    ]);
}

#[test]
fn rollback_of_lists_that_move_to_the_service() {
    let previous = swarm(file("one", open(), closed_network()));
    let next = swarm(file("broken", closed_service(), open()));
    Case { command: Command::Save, ..Case::update(previous, next) }.check(&[Fault::Death]);
}

#[test]
fn lists_move_to_a_new_network() {
    let previous = file_on("a", "one", closed_service(), open());
    let next = file_on("b", "two", open(), closed_network());
    Case::update(previous, next).check(&[Fault::Error, Fault::Death]);
}

#[test]
fn renamed_service_keeps_the_restrictions_of_its_network() {
    let previous = with(file("one", open(), closed_network()), "ports", json!([]));
    let mut next = file("two", closed_service(), open());
    next["services"] = json!({"site": next["services"]["web"].take()});
    Case::update(previous, next).check(&[Fault::Death]);
}

#[test]
fn interrupted_joint_move_keeps_the_client_with_its_server() {
    let file = |page: &str, network: &str| {
        let proxy = json!({"depends_on": {"api": {"condition": "service_healthy"}}});
        let services = json!({"api": service(page, open()), "proxy": service(page, proxy)});
        on_network(json!({"services": services}), network)
    };
    Case::update(file("one", "front"), file("two", "back")).check(&[Fault::Error, Fault::Death]);
}

/// A container may need the access to become healthy.
#[test]
fn restriction_ends_before_a_version_without_it_starts() {
    let version = |page, shared| swarm(file(page, json!({"failover": false}), shared));
    let update = [version("one", closed_network()), version("two", open())];
    let rollback = [version("one", open()), version("broken", closed_network())];
    with_paused_clock(async {
        for ([previous, next], page) in [(update, "two"), (rollback, "one")] {
            let start = up(&State::new(), previous).await.state;
            let began = tokio::time::Instant::now();
            let steps = up(&start, next.clone()).await.steps.len();
            let next = File::new(next);
            let mut checked = 0;
            for step in sample(0..steps, 12) {
                let state = run(&start, Command::Up, &next, Some((step, Fault::Death))).await.state;
                for (node, container) in state.containers() {
                    if container.page() == page && container.started > Some(began) {
                        assert_eq!(allowed_destinations(&state, node, container), None);
                        assert_eq!(allowed_clients(&state, node, container, "shop_default"), None);
                        checked += 1;
                    }
                }
            }
            assert!(checked > 0);
        }
    });
}

#[test]
fn both_rollbacks_restore_every_setting() {
    let mut settings = kept_settings();
    settings["mtu"] = json!(1300);
    settings["hosts"] = json!(true);
    settings["multicast"] = json!(true);
    settings["egress"] = json!(["h2"]);
    settings["routes"] = json!({"192.0.2.0/24": "web"});
    with_paused_clock(async {
        let previous = file("one", open(), json!({"mtu": 1400}));
        let start = succeed(&State::new(), Command::Save, &previous).await.state;
        let failed = up(&start, file("broken", open(), settings.clone())).await;
        assert_eq!(failed.state.records().networks, start.records().networks);
        let updated = succeed(&start, Command::Save, &file("two", open(), settings)).await;
        let returned = succeed(&updated.state, Command::Rollback(None), &previous).await;
        assert_eq!(returned.state.records().networks, start.records().networks);
    });
}

#[test]
fn rollback_restores_the_routes_of_a_network_that_it_opens() {
    with_paused_clock(async {
        let previous = file("one", open(), json!({"routes": {"192.0.2.0/24": "web"}}));
        let start = succeed(&State::new(), Command::Up, &previous).await.state;
        let failed = up(&start, file("broken", open(), closed_network())).await;
        assert_eq!(failed.state.records().networks, start.records().networks, "{}", failed.output);
    });
}

#[test]
fn rollback_restores_all_but_a_removed_egress_node() {
    with_paused_clock(async {
        for (egress, text) in [
            (json!(["h2", "h1"]), "failed and was rolled back"),
            (json!(["h2"]), "the new `egress` of network shop_default stays"),
        ] {
            let previous = file("one", open(), json!({"egress": egress}));
            let mut start = succeed(&State::new(), Command::Up, &previous).await.state;
            start.hosts.remove("h2");
            let failed = up(&start, file("broken", open(), closed_network())).await;
            assert!(failed.output.contains(text), "{}", failed.output);
            assert!(!failed.state.records().networks["shop_default"].isolated);
        }
    });
}

#[test]
fn stack_rollback_restores_or_names_the_settings_of_a_killed_run() {
    with_paused_clock(async {
        let previous = file("one", open(), open());
        let next = file("two", open(), kept_settings());
        for has_runs in [false, true] {
            let start = succeed(&State::new(), Command::Save, &previous).await.state;
            let steps = up(&start, next.clone()).await.steps;
            let step = steps.iter().position(|(name, _)| name.contains(": Start "));
            let death = Some((step.expect("a start"), Fault::Death));
            let mut killed = run(&start, Command::Save, &File::new(next.clone()), death).await;
            if !has_runs {
                killed.state.runs.runs.clear();
            }
            let returned = succeed(&killed.state, Command::Rollback(None), &previous).await;
            let is_restored = returned.state.records().networks == start.records().networks;
            let is_named = returned.output.contains("partial: network shop_default keeps");
            assert_eq!([is_restored, is_named], [has_runs, !has_runs], "{}", returned.output);
        }
    });
}

#[test]
fn stack_rollback_keeps_a_setting_that_no_file_has_changed() {
    with_paused_clock(async {
        let mut state = succeed(&State::new(), Command::Save, &web("one")).await.state;
        state.write(|records| {
            let network = records.networks.get_mut("shop_default").expect("deployed");
            std::rc::Rc::make_mut(network).discovery = Some(true);
        });
        state = succeed(&state, Command::Save, &web("two")).await.state;
        state = succeed(&state, Command::Rollback(None), &web("one")).await.state;
        assert_eq!(state.records().networks["shop_default"].discovery, Some(true));
    });
}

#[test]
fn release_without_saved_settings_names_those_that_stay() {
    let request = |shared| File::new(file("one", open(), shared)).input.request.clone();
    let later = LaterFiles { networks: request(kept_settings()).networks, is_incomplete: false };
    let existing = [crate::simulation::networks::describe(&later.networks[0])];
    let notices = network_settings::restore(&mut request(open()), &[].into(), &later, &existing);
    let command = "update shop_default --ipv4-only-dns=true --discovery=false --discovery-labels=`";
    assert!(notices.concat().ends_with(command), "{notices:?}");
}
