use api::compose::ADDRESSES;
use serde_json::json;

use super::*;
use crate::model::Snapshot;

fn container(id: &str, state: State, reserved: &str, current: &str) -> Container {
    let snapshot = Snapshot::new(json!({
        "Config": {"Labels": {ADDRESSES: reserved}},
        "NetworkSettings": {"Networks": {"app": {"IPAddress": current}}},
    }));
    Container { id: id.into(), state, snapshot, ..Container::default() }
}

#[test]
fn update_does_not_ask_for_an_address_that_a_sibling_has() {
    let [taken, free] = [2, 3].map(|last| IpAddr::from([10, 0, 0, last]));
    let containers = [
        container("crashing", State::Restarting, "10.0.0.2,10.0.0.3", ""),
        container("sibling", State::Running, "", "10.0.0.2"),
    ];
    assert_eq!(previous_addresses(&containers[0], &containers), BTreeSet::from([free]));
    assert_eq!(previous_addresses(&containers[1], &containers), BTreeSet::from([taken]));
}
