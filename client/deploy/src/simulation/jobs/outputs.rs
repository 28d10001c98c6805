//! A replica starts only where it finds what a job has written for it.

use super::*;

/// `task` writes the volume that the only replica of `web` mounts.
fn with_assets(disposable: &[&str]) -> Value {
    let mut file = job("job");
    file["volumes"] = json!({"assets": {}});
    file["services"]["web"]["deploy"]["replicas"] = json!(1);
    for key in ["web", "task"] {
        let service = &mut file["services"][key];
        service["volumes"] = json!([{"type": "volume", "source": "assets", "target": "/assets"}]);
        service["x-overlayd"] = json!({"disposable": disposable});
    }
    file
}

async fn assert_refused(lab: &mut Lab, command: Command, file: &Value) {
    let outcome = lab.attempt(command, file, None).await;
    assert_eq!(outcome.services_without_data(), ["web".to_owned()].into(), "{}", outcome.output);
    assert!(!outcome.has_changed);
}

#[test]
fn service_leaves_the_output_only_after_the_job_has_run_again() {
    with_paused_clock(async {
        let mut file = with_assets(&["/assets"]);
        let mut lab = Lab::new();
        lab.expect(Command::Save, &file, 1).await;
        lab.prune();
        assert!(!lab.expect(Command::Save, &file, 1).await.contains("warning"));
        lab.lose_host();
        assert_refused(&mut lab, Command::Save, &file).await;

        let mut forced = lab.clone();
        forced.expect(Command::Rerun("task"), &file, 2).await;
        forced.expect(Command::Save, &file, 2).await;
        let mut accepted = lab.clone();
        accepted.state.start_empty.insert("web".into());
        accepted.expect(Command::Save, &file, 1).await;
        accepted.state.start_empty.clear();
        accepted.expect(Command::Save, &file, 1).await;
        file["services"]["task"]["environment"]["AGAIN"] = json!("1");
        lab.expect(Command::Save, &file, 2).await;
    });
}

#[test]
fn added_replica_needs_the_output_of_a_job_that_writes() {
    with_paused_clock(async {
        for writes in [true, false] {
            let mut file = with_assets(&[]);
            file["services"]["web"]["deploy"]["placement"] = json!({"max_replicas_per_node": 1});
            file["services"]["task"]["volumes"][0]["read_only"] = json!(!writes);
            let mut lab = Lab::new();
            lab.expect(Command::Save, &file, 1).await;
            if writes {
                assert_refused(&mut lab, Command::ScaleTo("web", 2), &file).await;
            } else {
                lab.expect(Command::ScaleTo("web", 2), &file, 1).await;
            }
        }
    });
}

#[test]
fn first_deployment_needs_the_job_on_each_host_of_the_service() {
    with_paused_clock(async {
        let mut file = with_assets(&[]);
        file["services"]["web"]["deploy"] =
            json!({"replicas": 2, "placement": {"max_replicas_per_node": 1}});
        let mut lab = Lab::new();
        assert_refused(&mut lab, Command::Save, &file).await;
        file["services"]["task"]["deploy"]["mode"] = json!("global-job");
        lab.expect(Command::Save, &file, 2).await;
    });
}

#[test]
fn output_moves_with_its_volume() {
    with_paused_clock(async {
        let file = with_assets(&[]);
        let mut lab = Lab::new();
        lab.expect(Command::Save, &file, 1).await;
        let is_on_first = lab.state.records().deployments["web"].nodes.contains_key("h1");
        let other = if is_on_first { "h2" } else { "h1" };
        let output = lab.expect(Command::MoveData("web", other), &file, 1).await;
        assert!(!output.contains("output"), "{output}");
    });
}

#[test]
fn global_service_needs_the_job_on_every_host() {
    with_paused_clock(async {
        let mut file = with_assets(&[]);
        file["services"]["web"]["deploy"] = json!({"mode": "global"});
        let mut lab = Lab::new();
        assert_refused(&mut lab, Command::Save, &file).await;
        file["services"]["task"]["deploy"]["mode"] = json!("global-job");
        lab.expect(Command::Save, &file, 2).await;
    });
}
