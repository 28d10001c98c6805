//! Which completions outlast a killed run.

use super::*;
use crate::simulation::stacks::{unchecked, web};

/// The clusters that a command leaves if it is killed at any step. The default tier has a sample.
async fn after_kills(before: &Lab, command: Command, file: &Value) -> Vec<(String, Lab)> {
    let whole = before.clone().attempt(command, file, None).await;
    let mut labs = Vec::new();
    for (index, kill) in sample(whole.fault_points(&[Fault::Death]), 10) {
        let mut lab = before.clone();
        lab.attempt(command, file, Some((index, kill))).await;
        labs.push((whole.steps[index].0.clone(), lab));
    }
    labs
}

fn with_sidecar(page: &str) -> Value {
    let mut file = stack("job", json!({}));
    file["services"]["task"]["network_mode"] = json!("service:web");
    file["services"]["web"]["environment"]["PAGE"] = json!(page);
    file
}

#[test]
fn pruned_sidecar_runs_for_the_owner_that_a_killed_run_has_started() {
    with_paused_clock(async {
        let mut before = Lab::new();
        before.expect(Command::Up, &with_sidecar("one"), 1).await;
        before.prune();
        let next = with_sidecar("two");
        for (step, mut lab) in after_kills(&before, Command::Up, &next).await {
            println!("killed at {step}");
            lab.expect(Command::Up, &next, 2).await;
        }
    });
}

#[test]
fn pruned_sidecar_runs_for_an_owner_that_no_record_lists() {
    with_paused_clock(async {
        let file = with_sidecar("one");
        let mut lab = Lab::new();
        lab.expect(Command::Up, &file, 1).await;
        lab.prune();
        lab.state.write(|records| {
            records.deployments.get_mut("web").expect("a record").containers.clear();
        });
        lab.expect(Command::Up, &file, 2).await;
        lab.prune();
        lab.expect(Command::Up, &file, 2).await;
    });
}

#[test]
fn move_runs_a_sidecar_for_the_owner_that_it_creates() {
    with_paused_clock(async {
        let mut file = with_sidecar("one");
        file["services"]["task"]["deploy"] = json!({"mode": "replicated-job"});
        let mut lab = Lab::new();
        lab.expect(Command::Save, &file, 1).await;
        lab.prune();
        lab.expect(Command::Rebalance, &file, 1).await;
        lab.lose_host();
        lab.expect(Command::Rebalance, &file, 2).await;
    });
}

#[test]
fn batch_that_has_replaced_a_working_one_completes_after_its_run_is_paused() {
    with_paused_clock(async {
        let file = |page| {
            let mut file = batch(page, 1);
            file["services"]["task"]["deploy"]["update_config"] = json!({"order": "start-first"});
            file
        };
        let mut lab = Lab::new();
        lab.expect(Command::Save, &file("one"), 1).await;
        let mut paused = failing(file("two"));
        paused["services"]["last"]["deploy"]["update_config"] = json!({"failure_action": "pause"});
        let output = lab.attempt(Command::Save, &paused, None).await.output;
        assert!(output.contains("is paused"), "{output}");
        lab.prune();
        lab.edit(false, finish).await;
        lab.expect(Command::Save, &file("two"), 2).await;
    });
}

#[test]
fn rollback_keeps_the_completion_of_a_job_that_an_unfinished_run_has_added() {
    with_paused_clock(async {
        let without = swarm(json!({"services": {"web": service("one", json!({}))}}));
        let mut lab = Lab::new();
        lab.expect(Command::Save, &without, 0).await;
        let mut paused = failing(job("job"));
        paused["services"]["last"]["deploy"]["update_config"] = json!({"failure_action": "pause"});
        lab.attempt(Command::Save, &paused, None).await;
        lab.expect(Command::Rollback(Some(1)), &without, 1).await;
        lab.expect(Command::Save, &job("job"), 1).await;
    });
}

#[test]
fn killed_run_changes_a_job_only_if_it_has_saved_its_release() {
    with_paused_clock(async {
        let mut before = Lab::new();
        before.expect(Command::Save, &job("job 1"), 1).await;
        for (step, mut lab) in after_kills(&before, Command::Save, &job("job 2")).await {
            println!("killed at {step}");
            let starts = lab.starts.len();
            if lab.state.records().project.releases.len() == 2 {
                lab.expect(Command::Save, &job("job 1"), 3).await;
                lab.expect(Command::Rollback(Some(2)), &job("job 2"), 3).await;
            } else {
                lab.expect(Command::Save, &job("job 1"), starts).await;
                lab.expect(Command::Save, &job("job 2"), 2).await;
            }
        }
    });
}

#[test]
fn pruned_sidecar_runs_for_an_owner_that_was_deployed_without_it() {
    with_paused_clock(async {
        let mut lab = Lab::new();
        lab.expect(Command::Up, &with_sidecar("one"), 1).await;
        lab.prune();
        let mut inactive = with_sidecar("two");
        inactive["services"]["task"]["profiles"] = json!(["tools"]);
        lab.expect(Command::Up, &inactive, 1).await;
        lab.expect(Command::Up, &with_sidecar("two"), 2).await;
    });
}

fn stop_first_batch(page: &str) -> Value {
    let mut file = batch(page, 1);
    file["services"]["task"]["deploy"]["update_config"] = json!({"order": "stop-first"});
    file
}

#[test]
fn batch_that_has_replaced_a_working_one_completes_after_its_run_is_killed() {
    with_paused_clock(async {
        let mut before = Lab::new();
        before.expect(Command::Save, &stop_first_batch("one"), 1).await;
        let next = stop_first_batch("two");
        let mut labs = after_kills(&before, Command::Save, &next).await;
        labs.retain(|(_, lab)| lab.starts.len() == 2);
        assert!(!labs.is_empty());
        for (step, mut lab) in labs {
            println!("killed at {step}");
            lab.prune();
            lab.edit(false, finish).await;
            lab.expect(Command::Save, &next, 2).await;
        }
    });
}

#[test]
fn version_that_exits_at_once_also_fails_after_its_run_is_killed() {
    with_paused_clock(async {
        let mut before = Lab::new();
        before.expect(Command::Save, &stop_first_batch("serves"), 1).await;
        let next = stop_first_batch("job");
        for (step, mut lab) in after_kills(&before, Command::Save, &next).await {
            let mut restored = lab.clone();
            restored.attempt(Command::Rollback(Some(1)), &next, None).await;
            let output = restored.attempt(Command::Save, &next, None).await.output;
            assert!(output.contains("exited with code 0"), "killed at {step}\n{output}");

            let output = lab.attempt(Command::Save, &next, None).await.output;
            assert!(output.contains("exited with code 0"), "killed at {step}\n{output}");
        }
    });
}

#[test]
fn crash_loop_that_a_killed_run_has_left_is_not_up_to_date() {
    with_paused_clock(async {
        let file = unchecked(web("broken"));
        let mut lab = Lab::new();
        let steps = lab.clone().attempt(Command::Up, &file, None).await.steps;
        let start = steps.iter().rposition(|(name, _)| name.contains(": Start ")).expect("a start");
        lab.attempt(Command::Up, &file, Some((start, Fault::Death))).await;
        // The next run finds the containers in each phase of their loop.
        for phase in 0..7 {
            let mut lab = lab.clone();
            for container in lab.state.hosts.values_mut().flat_map(|host| &mut host.containers) {
                container.started =
                    Some(Instant::now() - Duration::from_millis(7000 + 100 * phase));
            }
            let Outcome { result, output, .. } = lab.attempt(Command::Up, &file, None).await;
            assert!(matches!(result, Some(Err(_))), "{output}");
        }
    });
}

#[test]
fn version_that_never_became_healthy_does_not_replace_a_working_server_after_a_kill() {
    with_paused_clock(async {
        let file = |page| {
            let mut file = stop_first_batch(page);
            file["services"]["task"]["healthcheck"] = json!({"test": ["CMD", "check"]});
            file
        };
        let mut lab = Lab::new();
        lab.expect(Command::Save, &file("serves"), 1).await;
        let steps = lab.clone().attempt(Command::Save, &file("sick"), None).await.steps;
        let start = steps.iter().position(|(name, _)| name.contains(": Start ")).expect("a start");
        lab.attempt(Command::Save, &file("sick"), Some((start, Fault::Death))).await;
        sleep(Duration::from_secs(3)).await;
        lab.prune();
        lab.edit(false, finish).await;
        let output = lab.attempt(Command::Save, &file("sick"), None).await.output;
        assert!(output.contains("exited with code 0") && output.contains("restored"), "{output}");
    });
}

/// The clusters that a killed move from h1 leaves while it monitors the new replica.
async fn after_unfinished_moves(before: &Lab, file: &Value) -> Vec<(String, Lab)> {
    let mut labs = after_kills(before, Command::VacateNode("h1"), file).await;
    labs.retain(|(_, lab)| {
        lab.starts.len() > before.starts.len() && lab.state.records().deployments["task"].unfinished
    });
    assert!(!labs.is_empty());
    labs
}

#[test]
fn early_exit_after_a_killed_move_is_no_completion() {
    with_paused_clock(async {
        let file = stop_first_batch("serves");
        let mut before = Lab::new();
        before.expect(Command::Save, &file, 1).await;
        for (step, mut lab) in after_unfinished_moves(&before, &file).await {
            let mut moved = lab.state.docker("h2").containers.iter_mut();
            let new = moved.find(|new| new.service() == "task" && !new.is_standby());
            new.expect("the new replica").behaviour = Behaviour::Finishes;
            let output = lab.attempt(Command::VacateNode("h1"), &file, None).await.output;
            assert!(
                output.contains("exited with code 0") && output.contains("restored"),
                "killed at {step}\n{output}"
            );
        }
    });
}

#[test]
fn killed_move_casts_no_doubt_on_an_earlier_completion() {
    with_paused_clock(async {
        let file = batch("serves", 2);
        let mut before = Lab::new();
        before.expect(Command::Save, &file, 2).await;
        let mut staying = before.state.docker("h2").containers.iter_mut();
        let quick = staying.find(|task| task.service() == "task" && !task.is_standby());
        quick.expect("a replica on h2").behaviour = Behaviour::Finishes;
        before.state.maintain();
        before.prune();
        for (step, mut lab) in after_unfinished_moves(&before, &file).await {
            println!("killed at {step}");
            lab.expect(Command::VacateNode("h1"), &file, 3).await;
        }
    });
}

#[test]
fn two_killed_moves_cast_no_doubt_on_the_replica_that_stays() {
    with_paused_clock(async {
        let file = batch("serves", 2);
        let vacate = Command::VacateNode("h1");
        let mut before = Lab::new();
        before.expect(Command::Save, &file, 2).await;
        before.state.write(|records| {
            records.deployments.get_mut("task").expect("a record").unfinished = true;
        });
        for (step, mut lab) in after_unfinished_moves(&before, &file).await {
            println!("killed at {step}");
            let mut all = lab.state.docker("h2").containers.iter_mut();
            let staying = all.find(|task| task.service() == "task" && !task.is_standby());
            finish(staying.expect("the older replica on h2"));
            lab.state.maintain();
            lab.prune();
            lab.expect(vacate, &file, 3).await;
        }
    });
}
