//! A Swarm service that names a possible job in `depends_on`.

use serde_json::{Value, json};

use super::{Command, Lab, one_off, with_paused_clock};
use crate::simulation::execution::{fails, run_unwatched, succeeds};
use crate::simulation::project::File;
use crate::simulation::stacks::{replicas, service, swarm, unchecked, web, with};
use crate::simulation::state::{State, selects, weight};

fn awaiting(page: &str) -> Value {
    let mut file = one_off(page);
    file["services"]["web"]["depends_on"] = json!(["task"]);
    file
}

#[test]
fn a_server_that_once_completed_delays_only_one_deployment() {
    with_paused_clock(async {
        let mut lab = Lab::new();
        lab.expect(Command::Up, &awaiting("job one"), 1).await;
        let output = lab.expect(Command::Up, &awaiting("two"), 2).await;
        assert!(output.contains("no longer awaited"), "{output}");
        for (page, starts) in [("two", 2), ("three", 3)] {
            let output = lab.expect(Command::Up, &awaiting(page), starts).await;
            assert!(output.contains("web does not wait for task"), "{output}");
        }
    });
}

/// A service without a health check, which has these `deploy` settings.
fn task(page: &str, deploy: Value, depends_on: &[&str]) -> Value {
    let no_check = json!({"disable": true});
    service(page, json!({"healthcheck": no_check, "deploy": deploy, "depends_on": depends_on}))
}

/// A file whose `web` and `migrate` name each other. `cache` has the restart policy of a job.
fn release(page: &str, migration: &str, mode: &str) -> Value {
    let single = with(web(page), "deploy", replicas(1));
    let mut file = with(single, "depends_on", json!(["migrate", "cache"]));
    let quick = json!({"monitor": "100ms"});
    let retried = json!({"update_config": quick, "restart_policy": {"condition": "on-failure"}});
    let once =
        json!({"update_config": quick, "restart_policy": {"condition": "none"}, "mode": mode});
    file["services"]["cache"] = task("one", retried, &[]);
    file["services"]["migrate"] = task(migration, once, &["web", "migrate"]);
    swarm(file)
}

/// Whether the replica of `web` in `before` has served without a break.
fn has_kept_serving(before: &State, after: &State) -> bool {
    let (_, old) = before.replicas().find(|(_, own)| own.service() == "web").expect("a replica");
    after.hosts.keys().all(|viewer| {
        let backends = after.backends("web", viewer);
        let [seen] = &backends[..] else { return false };
        let now = seen.container;
        seen.gets_traffic
            && (&now.id, now.started, &now.drains) == (&old.id, old.started, &old.drains)
    })
}

/// Requires that each record since `before` routes the ports of `web` to its replica in `before`.
fn assert_always_routed(before: &State, after: &State) {
    let (_, old) = before.replicas().find(|(_, own)| own.service() == "web").expect("a replica");
    assert!(after.writes() > before.writes(), "the run has written no record");
    for records in after.records_since(before) {
        let definition = &records.services["web"];
        assert_eq!(definition.ports, before.records().services["web"].ports);
        assert!(selects(definition, old), "{definition:?}");
        assert_ne!(weight(definition, old), 0, "{definition:?}");
    }
}

#[test]
fn a_failed_migration_leaves_the_old_version() {
    with_paused_clock(async {
        for mode in ["replicated-job", "replicated"] {
            let file = |page, migration| File::new(release(page, migration, mode));
            let first = succeeds(&State::new(), Command::Save, &file("one", "job")).await;
            assert!(first.output.contains("web does not wait for cache"), "{}", first.output);
            let (node, _) =
                first.state.replicas().find(|(_, own)| own.service() == "web").expect("a replica");

            let failing = file("two", "long failing job");
            let failed = fails(&first.state, Command::Save, &failing, &["migrate"]).await;
            assert!(!failed.output.contains(&format!("web on {node}: st")), "{}", failed.output);
            assert!(has_kept_serving(&first.state, &failed.state), "{}", failed.output);
            assert_always_routed(&first.state, &failed.state);

            let output =
                succeeds(&failed.state, Command::Save, &file("two", "long job")).await.output;
            let [completed, stopped] = [": completed".into(), format!("web on {node}: stopped")]
                .map(|text| output.find(&text));
            assert!(completed.is_some() && completed < stopped, "{output}");

            let mut independent = release("two", "long failing job", mode);
            for key in ["web", "migrate"] {
                independent["services"][key]["depends_on"] = json!([]);
            }
            let hasty =
                run_unwatched(&first.state, Command::Save, &File::new(independent), None).await;
            assert!(!has_kept_serving(&first.state, &hasty.state), "{}", hasty.output);
        }
    });
}

#[test]
fn a_job_starts_after_its_server_which_waits_for_another_job() {
    let job = || json!({"mode": "replicated-job"});
    let mut file = with(unchecked(web("one")), "depends_on", json!(["seed"]));
    file["services"]["migrate"] = task("job", job(), &[]);
    file["services"]["api"] = service("one", json!({"depends_on": ["migrate"]}));
    file["services"]["seed"] = task("job", job(), &["api"]);
    with_paused_clock(async {
        let deployed = succeeds(&State::new(), Command::Save, &File::new(swarm(file))).await;
        let starts = ["migrate", "api", "seed", "web"].map(|key| {
            let own = deployed.state.containers_of(key).into_iter();
            own.filter_map(|(_, container)| container.started).min().expect(key)
        });
        assert!(starts.is_sorted_by(|earlier, later| earlier < later), "{}", deployed.output);
    });
}
