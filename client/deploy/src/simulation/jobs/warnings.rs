//! What a plan says about the jobs that it does not run.

use super::*;

#[test]
fn rollback_names_the_anonymous_volume_that_a_job_loses() {
    with_paused_clock(async {
        let file = |page| {
            let mut file = stack(page, json!({"mode": "replicated-job"}));
            file["services"]["task"]["volumes"] = json!([{"type": "volume", "target": "/data"}]);
            file
        };
        let mut lab = Lab::new();
        for (page, starts) in [("job 1", 1), ("job 1", 1), ("job 2", 2)] {
            let output = lab.expect(Command::Save, &file(page), starts).await;
            assert!(!output.contains("without a replica"), "{output}");
        }
        let output = lab.expect(Command::Rollback(None), &file("job 1"), 2).await;
        assert!(output.contains("next run starts without it"), "{output}");
    });
}

#[test]
fn plan_says_that_lost_data_does_not_repeat_a_job() {
    with_paused_clock(async {
        let file = job("job");
        let mut lab = Lab::new();
        lab.expect(Command::Save, &file, 1).await;
        lab.state.write(|records| {
            records.deployments.get_mut("web").expect("a record").lost_data.insert("h9".into());
        });
        for is_due in [true, false] {
            let output = lab.expect(Command::Save, &file, 1).await;
            assert_eq!(output.contains("task: has completed and does not run"), is_due, "{output}");
        }
    });
}

#[test]
fn move_names_the_service_that_it_skips_for_lack_of_recorded_tasks() {
    with_paused_clock(async {
        let file = one_off("job");
        for has_tasks in [false, true] {
            let mut lab = Lab::new();
            lab.expect(Command::Save, &file, 1).await;
            if !has_tasks {
                lab.forget_tasks();
            }
            lab.prune();
            let output = lab.expect(Command::Rebalance, &file, 1).await;
            assert_eq!(output.contains("task: is not moved or started"), !has_tasks, "{output}");
        }
    });
}

#[test]
fn job_with_more_tasks_than_a_record_holds_is_refused() {
    with_paused_clock(async {
        let mut file = job("job");
        let mut lab = Lab::new();
        lab.expect(Command::Save, &file, 1).await;
        lab.state.write(|records| {
            let record = records.deployments.get_mut("task").expect("a record");
            let tasks = &mut record.job_versions[0].tasks;
            let mut task = tasks.values().next().expect("a task").clone();
            for slot in 2..=500 {
                task.slot = Some(slot);
                tasks.insert(format!("{slot:012}"), task.clone());
            }
        });
        file["services"]["task"]["deploy"]["replicas"] = json!(501);
        let output = lab.attempt(Command::Save, &file, None).await.output;
        assert!(output.contains("error: job task has too many replicas"), "{output}");
        assert_eq!(lab.starts.len(), 1);
    });
}
