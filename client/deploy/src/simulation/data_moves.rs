//! `volume move` and the last part of `node retire`, with a fault at each step.
//!
//! A container writes to its volumes when it starts and when it stops. If two copies ever had a
//! writer, or an outdated one served, the final copy lacks a write.

use std::collections::BTreeSet;
use std::rc::Rc;

use serde_json::{Value, json};
use tokio::time::Instant;

use super::docker::Docker;
use super::execution::{fails, fault_points, run_unwatched, succeeds};
use super::faults::Fault;
use super::outcome::{Command, Outcome};
use super::project::File;
use super::stacks::*;
use super::state::State;
use super::with_paused_clock;

const MOVE: Command = Command::MoveData("db", "h3");

/// [`database`] on h2 or h3, with a service that shares its named volume.
fn group(page: &str) -> Value {
    let mut file = with(database(page), "x-overlayd", json!({"nodes": ["h2", "h3"]}));
    let volumes = json!([{"type": "volume", "source": "data", "target": "/data"}]);
    file["services"]["dump"] = service("one", json!({"volumes": volumes, "deploy": replicas(1)}));
    file
}

async fn deployed(file: &Rc<File>) -> State {
    let mut state = State::new();
    state.level = 7;
    state.hosts.insert("h3", Docker::default());
    succeeds(&state, Command::Save, file).await.state
}

async fn refuses(state: &State, command: Command, file: &Rc<File>, reason: &str) {
    let outcome = fails(state, command, file, &[reason]).await;
    assert_eq!(outcome.state.records(), state.records());
}

/// Requires that each running container has all writes to its paths. Returns the nodes that serve `db`.
fn serving(Outcome { state, output, .. }: &Outcome) -> Vec<&str> {
    for (node, container) in
        state.containers().filter(|(_, container)| container.is_active(Instant::now()))
    {
        for (target, volume) in &container.spec.volumes {
            let all = state.hosts.values().flat_map(|host| &host.writes);
            let expected =
                BTreeSet::from_iter(all.filter(|write| write.starts_with(target)).cloned());
            assert_eq!(state.hosts[node].contents[volume], expected, "{output}");
        }
    }
    state
        .backends("db", "h1")
        .iter()
        .filter(|seen| seen.gets_traffic)
        .map(|seen| seen.node)
        .collect()
}

/// `subject` is the name of the volume or the service, without the project.
fn check_faults(file: Value, subject: &'static str, has_rsync: bool) {
    let command = Command::MoveData(subject, "h3");
    with_paused_clock(async {
        let file = File::new(file);
        let mut start = deployed(&file).await;
        start.hosts.values_mut().for_each(|host| host.has_rsync = has_rsync);
        for (number, fault) in fault_points(&succeeds(&start, command, &file).await) {
            let failed = run_unwatched(&start, command, &file, Some((number, fault))).await;
            println!("{fault:?} at {}", failed.steps[number].0);
            let nodes = serving(&failed);
            if matches!(fault, Fault::Drop | Fault::Prune) || matches!(failed.result, Some(Ok(())))
            {
                assert_eq!(nodes, ["h3"], "{}", failed.output);
            } else if failed.output.contains("was rolled back") {
                assert_eq!(nodes, ["h2"], "{}", failed.output);
            }
            let unfinished = failed.state.runs.unfinished_moves.get("db");
            if fault == Fault::Death && nodes.is_empty() {
                assert_eq!(
                    unfinished.expect("a record"),
                    &format!("overlayd volume move shop_{subject} --to h3")
                );
            }
            let rerun = succeeds(&failed.state, command, &file).await;
            assert!(rerun.state.runs.unfinished_moves.is_empty(), "{}", rerun.output);
            assert_eq!(serving(&rerun), ["h3"], "{}", rerun.output);
            assert_eq!(
                Vec::from_iter(rerun.state.containers().map(|(node, _)| node)),
                ["h3", "h3"]
            );
            assert!(rerun.state.hosts.values().all(|host| host.helper.is_none()));
            assert!(rerun.state.records().moves.is_old("h2", "shop_data"));
            assert!(rerun.state.hosts["h2"].volumes.contains("shop_data"));
            if fault == Fault::Death {
                let deployed = succeeds(&failed.state, Command::Save, &file).await;
                assert_eq!(serving(&deployed).len(), 1);
                assert!(deployed.state.runs.unfinished_moves.is_empty(), "{}", deployed.output);
                let back = succeeds(&failed.state, Command::MoveData(subject, "h2"), &file).await;
                assert_eq!(serving(&back), ["h2"], "{}", back.output);
            }
        }
    });
}

#[test]
fn a_move_with_tar_ends_with_one_writer_on_the_newest_data() {
    check_faults(group("one"), "data", false);
}

#[test]
fn a_move_of_a_swarm_stack_with_rsync_ends_with_one_writer_on_the_newest_data() {
    let mut file = with(group("one"), "configs", json!([]));
    file["configs"] = json!({});
    check_faults(swarm(file), "db", true);
}

#[test]
fn the_original_restarts_only_if_no_container_has_started_on_the_copy() {
    with_paused_clock(async {
        let file = File::new(with(database("one"), "x-overlayd", json!({"nodes": ["h2", "h3"]})));
        let start = deployed(&file).await;
        let steps = succeeds(&start, MOVE, &file).await.steps;
        let number =
            steps.iter().position(|(name, _)| name.starts_with("h3: Start ")).expect("such a step");

        let refused = run_unwatched(&start, MOVE, &file, Some((number, Fault::Error))).await;
        assert_eq!(serving(&refused), ["h2"], "{}", refused.output);
        assert_eq!(refused.state.records().deployments, start.records().deployments);
        assert_eq!(refused.state.records().moves, start.records().moves);
        assert!(refused.state.hosts["h3"].volumes.is_empty());
        assert!(refused.state.runs.unfinished_moves.is_empty());

        let started = run_unwatched(&start, MOVE, &file, Some((number, Fault::LostReply))).await;
        assert!(started.output.contains("the data is on h3 now"), "{}", started.output);
        assert!(started.state.hosts["h2"].containers.is_empty());
    });
}

#[test]
fn no_later_command_serves_the_old_copy() {
    with_paused_clock(async {
        let named = |nodes: Value| {
            let volumes = json!([{"type": "volume", "source": "data", "target": "/data"}]);
            with(with(database("one"), "volumes", volumes), "x-overlayd", json!({"nodes": nodes}))
        };
        let [pinned, free] =
            [json!(["h2"]), json!(["h2", "h3"])].map(|nodes| File::new(named(nodes)));
        let start = deployed(&pinned).await;
        refuses(&start, MOVE, &pinned, "constraints exclude").await;
        let start = succeeds(&start, Command::Save, &free).await.state;
        let moved = succeeds(&start, MOVE, &free).await.state;
        refuses(&moved, Command::Rollback(None), &pinned, "old copy of shop_data").await;
        let scaled = succeeds(&moved, Command::ScaleTo("db", 2), &free).await;
        assert_eq!(serving(&scaled), ["h3", "h3"]);

        let mut removed = succeeds(&moved, Command::Remove, &free).await.state;
        refuses(&removed, Command::Save, &pinned, "old copy of shop_data").await;
        let mut renamed = named(json!(["h2", "h3"]));
        renamed["services"] = json!({"postgres": renamed["services"]["db"]});
        let renamed = succeeds(&removed, Command::Save, &File::new(renamed)).await;
        assert_eq!(renamed.state.hosts["h3"].containers.len(), 1);

        removed.docker("h3").volumes.clear();
        refuses(&removed, Command::Save, &free, "only an old copy").await;
        removed.docker("h2").volumes.clear();
        let refused = run_unwatched(&removed, Command::Save, &pinned, None).await;
        assert_eq!(refused.services_without_data(), ["db".to_owned()].into());
        removed.start_empty.insert("db".into());
        let fresh = succeeds(&removed, Command::Save, &pinned).await.state;
        assert!(succeeds(&fresh, Command::Save, &pinned).await.output.contains("up to date"));
    });
}

#[test]
fn an_old_anonymous_volume_is_adopted_only_once_the_current_one_is_lost() {
    with_paused_clock(async {
        let adopt = Command::AdoptData("db", "h2");
        let file = File::new(with(database("one"), "x-overlayd", json!({"nodes": ["h2", "h3"]})));
        let start = deployed(&file).await;
        let moved = succeeds(&start, MOVE, &file).await.state;
        let mut state = succeeds(&moved, Command::Save, &file).await.state;
        refuses(&state, adopt, &file, "marked as old").await;

        super::histories::hosts::remove(&mut state, "h3");
        let adopted = succeeds(&state, adopt, &file).await;
        let volumes = |state: &State| {
            Vec::from_iter(state.containers().map(|(_, container)| container.spec.volumes.clone()))
        };
        assert_eq!(volumes(&adopted.state), volumes(&start), "{}", adopted.output);
        assert!(adopted.state.records().moves.old.is_empty());
    });
}

#[test]
fn a_rerun_goes_forward_while_the_old_node_is_down_or_removed() {
    with_paused_clock(async {
        let file = File::new(group("one"));
        let start = deployed(&file).await;
        let steps = succeeds(&start, MOVE, &file).await.steps;
        let commit =
            steps.iter().position(|(name, _)| name.contains("commit a move")).expect("such a step");
        let mut state =
            run_unwatched(&start, MOVE, &file, Some((commit, Fault::Death))).await.state;
        let mut without = state.clone();
        super::histories::hosts::remove(&mut without, "h2");
        let rerun = succeeds(&without, MOVE, &file).await;
        assert!(!rerun.output.contains("warning"), "{}", rerun.output);
        assert!(rerun.state.hosts["h3"].volumes.iter().eq(&start.hosts["h2"].volumes));

        state.down.insert("h2");
        let mut rerun = succeeds(&state, MOVE, &file).await;
        assert_eq!(serving(&rerun), ["h3"]);
        rerun.state.down.clear();
        let later = succeeds(&rerun.state, Command::Save, &file).await;
        assert_eq!(serving(&later), ["h3"]);
        assert!(later.state.hosts["h2"].containers.is_empty());
    });
}

#[test]
fn a_completed_job_moves_there_and_back_without_running() {
    with_paused_clock(async {
        let mut file = group("one");
        let job = json!({"restart": "no", "healthcheck": {"disable": true}, "volumes": file["services"]["dump"]["volumes"]});
        file["services"]["dump"] = service("job", job);
        file["services"]["db"]["depends_on"] =
            json!({"dump": {"condition": "service_completed_successfully"}});
        let file = File::new(file);
        let mut state = deployed(&file).await;
        for node in ["h3", "h2"] {
            let moved = succeeds(&state, Command::MoveData("db", node), &file).await;
            let again = succeeds(&moved.state, Command::Save, &file).await;
            assert_eq!(serving(&again), [node]);
            assert_eq!(again.state.containers().count(), 1, "{}", again.output);
            state = again.state;
        }
    });
}

#[test]
fn retiring_a_node_removes_its_global_replica_after_any_fault() {
    with_paused_clock(async {
        let clear = Command::ClearNode("h2");
        let replicated = File::new(with(web("one"), "deploy", replicas(3)));
        refuses(&deployed(&replicated).await, clear, &replicated, "still runs on h2").await;

        let file = File::new(with(web("one"), "deploy", json!({"mode": "global"})));
        let mut start = deployed(&file).await;
        start.drained.insert("h2");
        for point in fault_points(&succeeds(&start, clear, &file).await) {
            let failed = run_unwatched(&start, clear, &file, Some(point)).await;
            let state = succeeds(&failed.state, clear, &file).await.state;
            assert_eq!(Vec::from_iter(state.containers().map(|(node, _)| node)), ["h1", "h3"]);
            assert_eq!(state.records().deployments["web"].replicas, 2);
        }
    });
}
