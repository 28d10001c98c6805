//! Refusals that come before the first change.

use serde_json::json;

use super::execution::{fails, succeeds};
use super::outcome::Command;
use super::project::File;
use super::stacks::{replicas, web, with};
use super::state::State;
use super::with_paused_clock;

#[test]
fn a_dry_run_checks_the_saved_release_that_a_partial_deployment_needs() {
    with_paused_clock(async {
        let file = File::new(web("one"));
        let mut state = succeeds(&State::new(), Command::Save, &file).await.state;
        state.selected.insert("web".into());
        state.is_dry_run = true;
        succeeds(&state, Command::Up, &file).await;

        state.hosts.values_mut().for_each(|host| host.releases.clear());
        for is_dry_run in [true, false] {
            state.is_dry_run = is_dry_run;
            let refused = fails(&state, Command::Up, &file, &["release 1"]).await;
            assert!(!refused.output.contains("Rolling back"), "{}", refused.output);
            assert_eq!(refused.state.records(), state.records());
            assert_eq!(refused.state.starts(), state.starts());
        }
    });
}

#[test]
fn an_old_compose_only_prevents_new_containers() {
    let [on_first, on_second] = ["h1", "h2"].map(|node| {
        let single = with(web("one"), "deploy", replicas(1));
        File::new(with(single, "x-overlayd", json!({"nodes": [node]})))
    });
    with_paused_clock(async {
        let mut state = State::new();
        state.docker("h1").compose_versions =
            [("docker compose", "2.15.1"), ("docker-compose", "1.29.2")].into();
        let deployed = succeeds(&state, Command::Up, &on_second).await;
        assert!(
            deployed.output.contains("is version 2.15.1 on this machine"),
            "{}",
            deployed.output
        );
        assert_eq!(deployed.state.hosts["h2"].containers.len(), 1);

        let phrases = ["on h1 is too old", "nothing was changed"];
        let refused = fails(&deployed.state, Command::Up, &on_first, &phrases).await;
        assert_eq!(refused.state.starts(), deployed.state.starts());
        let removed = succeeds(&refused.state, Command::Down, &on_first).await;
        assert_eq!(removed.state.starts(), []);
    });
}
