//! How often a job runs in a sequence of commands.

mod dependents;
mod interruptions;
mod outputs;
mod warnings;

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::docker::{Behaviour, Container, Docker};
use super::execution::run_with;
use super::faults::{Fault, Steps};
use super::outcome::{Command, Outcome};
use super::project::File;
use super::sampling::sample;
use super::stacks::{service, swarm};
use super::state::State;
use super::with_paused_clock;
use crate::model::VERSION_LABEL;

/// A cluster, and every start of the service `task` in it.
#[derive(Clone)]
struct Lab {
    state: State,
    starts: BTreeSet<(String, Instant)>,
}

impl Lab {
    fn new() -> Self {
        Self { state: State::new(), starts: BTreeSet::new() }
    }

    async fn attempt(
        &mut self,
        command: Command,
        file: &Value,
        fault: Option<(usize, Fault)>,
    ) -> Outcome {
        let mut steps = Steps::default();
        steps.fault = fault;
        let outcome = run_with(&self.state, command, &File::new(file.clone()), steps, None).await;
        self.state = outcome.state.clone();
        for host in self.state.hosts.values() {
            let all = host.containers.iter().chain(&host.removed);
            let tasks = all.filter(|container| container.service() == "task");
            self.starts.extend(tasks.filter_map(|task| Some((task.id.clone(), task.started?))));
        }
        outcome
    }

    /// Runs a command that must succeed, and must leave this total of `starts`. Returns its output.
    async fn expect(&mut self, command: Command, file: &Value, starts: usize) -> String {
        let Outcome { result, output, .. } = self.attempt(command, file, None).await;
        let context = format!("{command:?} of {}\n{output}", file["services"]["task"]);
        assert!(matches!(result, Some(Ok(()))), "{context}");
        assert_eq!(self.starts.len(), starts, "{context}");
        assert!(!output.contains("too many replicas"), "{context}");
        output
    }

    /// Leaves records that list no tasks.
    fn forget_tasks(&mut self) {
        self.state.write(|records| {
            records.deployments.values_mut().for_each(|record| record.job_versions.clear());
        });
    }

    fn prune(&mut self) {
        self.state.hosts.values_mut().for_each(Docker::prune);
    }

    /// Changes the first replica or standby of `task`, and lets its agent notice.
    async fn edit(&mut self, is_standby: bool, change: impl FnOnce(&mut Container)) {
        let mut all = self.state.hosts.values_mut().flat_map(|host| &mut host.containers);
        let task = all.find(|task| task.service() == "task" && task.is_standby() == is_standby);
        change(task.expect("a container of task"));
        sleep(Duration::from_secs(2)).await;
        self.state.maintain();
    }

    /// Takes a host of `task` down, and runs later commands on the other one.
    fn lose_host(&mut self) -> &'static str {
        let record = &self.state.records().deployments["task"];
        let (lost, other) =
            if record.nodes.contains_key("h2") { ("h2", "h1") } else { ("h1", "h2") };
        self.state.down.insert(lost);
        self.state.local = other;
        self.state.docker(other).has_image = true;
        lost
    }
}

/// A Compose file with a server and the service `task`.
fn stack(page: &str, deploy: Value) -> Value {
    let task = json!({"restart": "no", "healthcheck": {"disable": true}, "deploy": deploy});
    json!({"services": {"web": service("one", json!({})), "task": service(page, task)}})
}

fn job(page: &str) -> Value {
    swarm(stack(page, json!({"mode": "replicated-job"})))
}

fn one_off(page: &str) -> Value {
    swarm(stack(page, json!({"restart_policy": {"condition": "none"}})))
}

/// A service that gets standbys by default.
fn batch(page: &str, replicas: u32) -> Value {
    let policy = json!({"condition": "on-failure"});
    swarm(stack(
        page,
        json!({"restart_policy": policy, "replicas": replicas, "labels": {"a": "b"}}),
    ))
}

/// Each kind of job, with its number of tasks.
fn kinds(page: &str) -> [(Value, usize); 7] {
    [
        (job(page), 1),
        (one_off(page), 1),
        (batch(page, 2), 2),
        (swarm(stack(page, json!({"mode": "replicated-job", "replicas": 3}))), 3),
        (swarm(stack(page, json!({"mode": "global-job"}))), 2),
        (stack(page, json!({"mode": "replicated-job", "replicas": 2})), 2),
        (stack(page, json!({})), 1),
    ]
}

/// Adds a service that fails once its time to recover has passed.
fn failing(mut file: Value) -> Value {
    file["services"]["last"] = service("broken", json!({}));
    swarm(file)
}

fn finish(task: &mut Container) {
    task.behaviour = Behaviour::Finishes;
    task.work_time = task.started.expect("it has started").elapsed();
}

fn shut_down_cleanly(task: &mut Container) {
    finish(task);
    task.stopped = Some(Instant::now());
}

#[test]
fn no_command_repeats_a_job_whose_container_or_host_is_gone() {
    with_paused_clock(async {
        let losses: [fn(&mut Lab); 4] = [
            |_| {},
            Lab::prune,
            |lab| _ = lab.lose_host(),
            |lab| {
                let lost = lab.lose_host();
                lab.state.hosts.remove(lost);
            },
        ];
        for (file, tasks) in kinds("job") {
            let mut deployed = Lab::new();
            deployed.expect(Command::Save, &file, tasks).await;
            for loss in losses {
                let mut lab = deployed.clone();
                loss(&mut lab);
                for command in [Command::Rebalance, Command::ScaleTo("web", 2), Command::Save] {
                    lab.expect(command, &file, tasks).await;
                }
                lab.state.down.clear();
                lab.expect(Command::Rollback(None), &file, tasks).await;
            }
            deployed.prune();
            for node in ["h1", "h2"] {
                deployed.expect(Command::VacateNode(node), &file, tasks).await;
            }
        }
    });
}

#[test]
fn job_runs_again_after_a_change_or_down_but_not_in_a_rollback() {
    with_paused_clock(async {
        for ((first, tasks), (second, _)) in kinds("job 1").into_iter().zip(kinds("job 2")) {
            let mut lab = Lab::new();
            lab.expect(Command::Save, &first, tasks).await;
            lab.expect(Command::Save, &second, 2 * tasks).await;
            lab.expect(Command::Rollback(None), &first, 2 * tasks).await;
            lab.expect(Command::Save, &first, 2 * tasks).await;
            lab.expect(Command::Rollback(None), &second, 2 * tasks).await;
            lab.expect(Command::Save, &first, 3 * tasks).await;
            lab.expect(Command::Remove, &first, 3 * tasks).await;
            assert!(lab.state.hosts.values().all(|host| host.job_keys.is_empty()));
            lab.expect(Command::Save, &first, 4 * tasks).await;
        }
    });
}

#[test]
fn scaling_runs_only_the_replicas_beyond_those_that_completed() {
    with_paused_clock(async {
        let file = job("job");
        let mut lab = Lab::new();
        lab.expect(Command::Save, &file, 1).await;
        for (replicas, starts) in [(3, 3), (1, 3), (0, 3), (3, 3), (4, 4)] {
            lab.prune();
            lab.expect(Command::ScaleTo("task", replicas), &file, starts).await;
            let slots = &lab.state.records().deployments["task"].slots;
            assert!(slots.keys().copied().eq(1..=replicas), "{slots:?}");
        }
    });
}

#[test]
fn completion_outlasts_the_failure_of_its_run() {
    with_paused_clock(async {
        let mut lab = Lab::new();
        lab.expect(Command::Save, &job("job 1"), 1).await;
        let failed = lab.attempt(Command::Save, &failing(job("job 2")), None).await;
        assert!(failed.output.contains("completed"), "{}", failed.output);
        assert!(failed.output.contains("was rolled back"), "{}", failed.output);
        lab.prune();
        lab.expect(Command::Save, &job("job 1"), 2).await;
        lab.expect(Command::Save, &job("job 2"), 2).await;
    });
}

#[test]
fn failed_run_returns_to_a_completed_predecessor() {
    with_paused_clock(async {
        let mut lab = Lab::new();
        lab.expect(Command::Save, &one_off("job"), 1).await;
        let output = lab.attempt(Command::Save, &failing(one_off("slow")), None).await.output;
        assert!(output.contains("failed and was rolled back"), "{output}");
        lab.expect(Command::Save, &one_off("job"), 2).await;
    });
}

#[test]
fn job_runs_once_wherever_its_run_is_killed_or_pruned() {
    with_paused_clock(async {
        for file in [job, one_off] {
            let mut before = Lab::new();
            before.expect(Command::Save, &file("job 1"), 1).await;
            let next = file("job 2");
            let whole = before.clone().attempt(Command::Save, &next, None).await;
            for (index, fault) in sample(whole.fault_points(&[Fault::Death, Fault::Prune]), 8) {
                println!("{fault:?} at {}", whole.steps[index].0);
                let mut lab = before.clone();
                let outcome = lab.attempt(Command::Save, &next, Some((index, fault))).await;
                assert!(!matches!(outcome.result, Some(Err(_))), "{}", outcome.output);
                let starts = lab.starts.len();
                lab.clone().expect(Command::Rollback(Some(1)), &next, starts).await;
                lab.prune();
                lab.expect(Command::Save, &next, 2).await;
            }
        }
    });
}

#[test]
fn failed_run_does_not_start_the_completed_container_that_a_killed_run_has_parked() {
    with_paused_clock(async {
        let named = |page| {
            let mut file = stack(page, json!({}));
            file["services"]["task"]["container_name"] = json!("fixed");
            file
        };
        let mut lab = Lab::new();
        lab.expect(Command::Up, &named("job"), 1).await;
        let steps = lab.clone().attempt(Command::Up, &named("broken"), None).await.steps;
        let start = steps.iter().position(|(name, _)| name.contains(": Start ")).expect("a start");
        lab.attempt(Command::Up, &named("broken"), Some((start, Fault::Death))).await;
        let (id, started) = lab.starts.first().cloned().expect("the first start");
        let failed = lab.attempt(Command::Up, &named("broken"), None).await;
        let old = lab.state.docker("h1").get(&id).expect("it is restored");
        assert_eq!((old.name.as_str(), old.started), ("fixed", Some(started)), "{}", failed.output);
    });
}

#[test]
fn later_exit_is_a_completion_unless_a_stop_caused_it_or_the_file_marks_a_server() {
    with_paused_clock(async {
        let mut server = batch("slow", 1);
        server["services"]["task"]["x-overlayd"] = json!({"failover": true});
        for (file, starts_after_finish) in
            [(one_off("slow"), 1), (batch("slow", 1), 1), (server, 2)]
        {
            let mut lab = Lab::new();
            lab.expect(Command::Save, &file, 1).await;
            let mut stopped = lab.clone();
            lab.edit(false, finish).await;
            lab.prune();
            lab.expect(Command::Save, &file, starts_after_finish).await;

            stopped.edit(false, shut_down_cleanly).await;
            let output = stopped.attempt(Command::Save, &file, None).await.output;
            assert_eq!(stopped.starts.len(), 2, "{output}");
        }
    });
}

#[test]
fn completed_standby_stands_in_for_one_replica() {
    with_paused_clock(async {
        let file = batch("slow", 2);
        let mut lab = Lab::new();
        lab.expect(Command::Save, &file, 2).await;
        lab.edit(false, shut_down_cleanly).await;
        lab.edit(true, |standby| standby.started = Some(Instant::now())).await;
        lab.edit(true, finish).await;
        lab.expect(Command::Save, &file, 3).await;
        assert!(lab.expect(Command::Save, &file, 3).await.contains("is up to date"));
        let standbys = &lab.state.records().failover("task").expect("one replica runs").standbys;
        assert_eq!(standbys.len(), 1);
    });
}

#[test]
fn version_that_exits_at_once_never_replaces_a_working_server() {
    with_paused_clock(async {
        let mut lab = Lab::new();
        lab.expect(Command::Save, &batch("serves", 1), 1).await;
        for _ in 0..2 {
            let output = lab.attempt(Command::Save, &batch("job", 1), None).await.output;
            assert!(
                output.contains("exited with code 0") && output.contains("rolled back"),
                "{output}"
            );
        }
    });
}

#[test]
fn jobs_without_recorded_tasks_are_adopted_and_no_move_repeats_them() {
    with_paused_clock(async {
        for (file, is_known_after_prune) in [(job("job"), true), (one_off("job"), false)] {
            let mut lab = Lab::new();
            lab.expect(Command::Save, &file, 1).await;
            lab.forget_tasks();
            let mut degraded = lab.clone();
            degraded.lose_host();
            degraded.expect(Command::Rebalance, &file, 1).await;

            let mut pruned = lab.clone();
            pruned.prune();
            pruned.expect(Command::Rebalance, &file, 1).await;
            pruned.expect(Command::Save, &file, if is_known_after_prune { 1 } else { 2 }).await;

            assert!(lab.expect(Command::Save, &file, 1).await.contains("is up to date"));
            lab.prune();
            lab.expect(Command::Save, &file, 1).await;
        }
    });
}

#[test]
fn record_names_a_version_only_with_the_managers_key() {
    with_paused_clock(async {
        let file = stack("job", json!({}));
        let mut lab = Lab::new();
        lab.state.worker = Some("h2");
        lab.expect(Command::Up, &file, 1).await;
        let id = |lab: &Lab| lab.state.records().deployments["task"].job_versions[0].id.clone();
        let first = id(&lab);
        let records = format!("{:?}", lab.state.records());
        assert!(
            lab.state
                .containers()
                .all(|(_, own)| !records.contains(&own.spec.labels[VERSION_LABEL]))
        );
        assert_eq!(lab.state.hosts["h2"].job_keys, "");

        lab.state.docker("h1").job_keys.clear();
        lab.expect(Command::Up, &file, 1).await;
        assert_ne!(id(&lab)[9..], first[9..]);
        lab.prune();
        lab.expect(Command::Up, &file, 1).await;
        lab.state.docker("h1").job_keys.clear();
        assert!(lab.expect(Command::Up, &file, 2).await.contains("counts as changed"));
    });
}

#[test]
fn removed_job_is_remembered_for_as_long_as_a_release_has_it() {
    with_paused_clock(async {
        let without = |page: &str| swarm(json!({"services": {"web": service(page, json!({}))}}));
        let mut lab = Lab::new();
        lab.expect(Command::Save, &job("job"), 1).await;
        lab.expect(Command::Save, &without("one"), 1).await;
        lab.clone().expect(Command::Rollback(None), &job("job"), 1).await;
        lab.clone().expect(Command::Save, &job("job"), 2).await;
        for page in ["two", "three"] {
            lab.expect(Command::Save, &without(page), 1).await;
        }
        assert!(
            lab.state.records().deployments.values().all(|record| record.job_versions.is_empty())
        );
    });
}

#[test]
fn sidecar_runs_again_only_for_a_new_owner() {
    with_paused_clock(async {
        let mut file = stack("job", json!({}));
        file["services"]["task"]["network_mode"] = json!("service:web");
        let mut lab = Lab::new();
        for (page, starts) in [("one", 1), ("one", 1), ("two", 2), ("two", 2)] {
            file["services"]["web"]["environment"]["PAGE"] = json!(page);
            lab.expect(Command::Up, &file, starts).await;
            lab.prune();
        }
    });
}
