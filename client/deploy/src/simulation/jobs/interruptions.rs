//! Which completions outlast a killed run.

use super::*;

/// The clusters that a command leaves if it is killed at any step.
async fn after_kills(before: &Lab, command: Command, file: &Value) -> Vec<(String, Lab)> {
    let steps = before.clone().attempt(command, file, None).await.steps;
    let mut labs = Vec::new();
    for (index, (step, faults)) in steps.into_iter().enumerate() {
        if faults.contains(&Fault::Death) {
            let mut lab = before.clone();
            lab.attempt(command, file, Some((index, Fault::Death))).await;
            labs.push((step, lab));
        }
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
