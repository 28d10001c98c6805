//! The model of an agent's address reservations, and which replicas keep their addresses.

use std::collections::BTreeSet;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::net::{IpAddr, Ipv6Addr};

use api::compose::ADDRESSES;
use api::types::{ReplicaAddressRequest, ReplicaAddresses};
use serde_json::{Value, json};

use super::execution::{fault_points, run_unwatched, succeeds};
use super::outcome::Command;
use super::project::File;
use super::stacks::*;
use super::state::State;
use super::with_paused_clock;

/// Derives each address from its holder, so that it stays exactly if the holder does.
pub(super) fn reserve(node: &str, request: &ReplicaAddressRequest) -> ReplicaAddresses {
    let addresses = |network: &String| {
        let holder = (node, network, &request.service, &request.replica);
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(holder);
        (network.clone(), vec![IpAddr::from(Ipv6Addr::from_bits(hash.into()))])
    };
    ReplicaAddresses { networks: request.networks.iter().map(addresses).collect() }
}

/// The reserved addresses of all containers.
fn reserved(state: &State) -> BTreeSet<&String> {
    state.containers().filter_map(|(_, container)| container.spec.labels.get(ADDRESSES)).collect()
}

/// A file with two replicas on h2, each with an anonymous volume.
fn pair(page: &str) -> Value {
    let db = json!({
        "volumes": [{"type": "volume", "target": "/data"}],
        "deploy": replicas(2),
        "x-overlayd": {"nodes": ["h2"]},
    });
    json!({"services": {"db": service(page, db)}})
}

#[test]
fn replicas_on_one_host_keep_their_addresses_after_any_fault() {
    with_paused_clock(async {
        for dialect in [|file| file, swarm] {
            let [first, second] = ["one", "two"].map(|page| File::new(dialect(pair(page))));
            let start = succeeds(&State::new(), Command::Save, &first).await.state;
            assert_eq!(reserved(&start).len(), 2);
            let updated = succeeds(&start, Command::Save, &second).await;
            assert_eq!(reserved(&updated.state), reserved(&start));

            for point in fault_points(&updated) {
                let failed = run_unwatched(&start, Command::Save, &second, Some(point)).await;
                let rerun = succeeds(&failed.state, Command::Save, &second).await;
                let output = format!("{}\n{}", failed.output, rerun.output);
                assert_eq!(reserved(&rerun.state), reserved(&start), "{point:?}: {output}");
            }
        }
    });
}

#[test]
fn pruned_replica_beside_another_gets_its_addresses_again() {
    with_paused_clock(async {
        let mut file = pair("one");
        file["services"]["db"]["volumes"][0]["source"] = json!("data");
        file["volumes"] = json!({"data": {}});
        let file = File::new(file);
        let start = succeeds(&State::new(), Command::Save, &file).await.state;
        assert_eq!(reserved(&start).len(), 2);
        let ids = Vec::from_iter(start.containers().map(|(_, container)| container.id.clone()));
        for pruned in [&ids[..1], &ids[1..], &ids[..]] {
            let mut state = start.clone();
            for id in pruned {
                state.docker("h2").stop(id).expect("an existing container");
            }
            state.docker("h2").prune();
            let repaired = succeeds(&state, Command::Save, &file).await;
            assert_eq!(reserved(&repaired.state), reserved(&start), "{}", repaired.output);
        }
    });
}

#[test]
fn only_a_replica_with_data_that_stops_first_has_a_reservation() {
    with_paused_clock(async {
        let starts_first = json!({"update_config": {"order": "start-first", "monitor": "1s"}});
        let stated = json!({"default": {"ipv4_address": "10.1.0.9"}});
        let mut fixed = with(database("one"), "networks", stated);
        fixed["networks"] = json!({"default": {"ipam": {"config": [{"subnet": "10.1.0.0/24"}]}}});
        for (file, count) in [
            (database("one"), 1),
            (swarm(web("one")), 0),
            (with(database("one"), "deploy", starts_first), 0),
            (fixed, 0),
        ] {
            let deployed = succeeds(&State::new(), Command::Save, &File::new(file.clone())).await;
            assert_eq!(reserved(&deployed.state).len(), count, "{file}");
        }
    });
}
