//! Data and slots whose host is lost.

use serde_json::{Value, json};
use tokio::time::Instant;

use crate::simulation::execution::{run, up};
use crate::simulation::faults::Fault;
use crate::simulation::outcome::Command;
use crate::simulation::project::File;
use crate::simulation::sampling::sample;
use crate::simulation::stacks::*;
use crate::simulation::state::State;
use crate::simulation::with_paused_clock;

fn with_slots(file: Value) -> Value {
    swarm(with(file, "hostname", json!("web-{{.Task.Slot}}")))
}

#[test]
fn a_slot_never_runs_twice_without_an_order_to_stop_the_old_container() {
    with_paused_clock(async {
        let mut state = up(&State::new(), with_slots(web("one"))).await.state;
        let old = state.docker("h2").containers[0].short_id();
        state.skipped = Some("h2");
        let mut overlaps = 0;
        let mut failing = with_slots(web("one"));
        failing["services"]["last"] = service("broken", json!({}));
        for file in [with_slots(web("one")), swarm(failing)].map(File::new) {
            let whole = run(&state, Command::Up, &file, None).await;
            for (step, fault) in sample(whole.fault_points(&[Fault::Death, Fault::Error]), 12) {
                let (name, _) = &whole.steps[step];
                let after = run(&state, Command::Up, &file, Some((step, fault))).await.state;
                let running = after.containers().filter(|(node, container)| {
                    *node != "h2" && container.service() == "web" && container.works(Instant::now())
                });
                if running.count() == 2 {
                    overlaps += 1;
                    let named = after.records().deployments["web"].replaced_containers.get("h2");
                    assert!(named.is_some_and(|ids| ids.contains(&old)), "{fault:?} at {name}");
                }
            }
        }
        assert!(overlaps > 0);
    });
}

#[test]
fn writer_of_a_shared_volume_is_recorded_before_it_starts() {
    with_paused_clock(async {
        let mut file = with(
            web("one"),
            "volumes",
            json!([{"type": "volume", "source": "nfs", "target": "/data"}]),
        );
        file = with(file, "x-overlayd", json!({"shared": ["/data"]}));
        file["volumes"] = json!({"nfs": {"driver": "nfs"}});
        let file = File::new(file);
        let complete = run(&State::new(), Command::Up, &file, None).await;
        let mut started = 0;
        for (step, (name, faults)) in complete.steps.iter().enumerate() {
            if !faults.contains(&Fault::Death) {
                continue;
            }
            let after =
                run(&State::new(), Command::Up, &file, Some((step, Fault::Death))).await.state;
            for (node, container) in after.containers().filter(|(_, own)| own.started.is_some()) {
                started += 1;
                let listed = after.records().deployments["web"].containers.get(node);
                assert!(listed.is_some_and(|ids| ids.contains(&container.short_id())), "{name}");
            }
        }
        assert!(started > 0, "{}", complete.output);
    });
}

#[test]
fn a_rollback_returns_the_slots_of_a_down_node() {
    with_paused_clock(async {
        let mut state = up(&State::new(), with_slots(web("one"))).await.state;
        state.skipped = Some("h2");
        let failed = up(&state, with_slots(web("broken"))).await;
        assert_eq!(failed.state.records().deployments, state.records().deployments);
        assert!(failed.output.contains("if the agent on h2 was reachable"), "{}", failed.output);
    });
}

#[test]
fn lost_data_is_reported_until_a_run_succeeds() {
    with_paused_clock(async {
        let mut state = up(&State::new(), database("one")).await.state;
        state.hosts.remove("h2");
        state.write(|records| {
            let record = records.deployments.get_mut("db").expect("a record");
            record.lost_data = std::mem::take(&mut record.data).into_keys().collect();
            record.nodes.clear();
            record.containers.clear();
            records.pins.clear();
        });
        let file = |page| with(database(page), "x-overlayd", json!({}));
        let refused = up(&state, file("one")).await;
        assert_eq!(refused.services_without_data(), ["db".to_owned()].into());
        assert!(!refused.has_changed);
        state.start_empty.insert("db".into());
        let failed = up(&state, with_failure(file("one"))).await;
        let warning = "db: starts empty on h1, because its data was on h2, which was removed";
        assert!(failed.output.contains(warning), "{}", failed.output);
        let deployed = up(&failed.state, file("one")).await;
        assert!(deployed.output.contains("its data was on h2"), "{}", deployed.output);
        assert!(deployed.state.records().deployments["db"].lost_data.is_empty());
    });
}
