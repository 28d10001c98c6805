//! How mounts decide where a service may run: the paths that hosts have, and the mounts that are
//! shared or disposable.

use std::rc::Rc;

use serde_json::{Value, json};

use super::execution::{assert_up_to_date, fails, succeeds};
use super::outcome::Command;
use super::project::File;
use super::stacks::{replicas, service, swarm};
use super::state::State;
use super::with_paused_clock;

/// The node of each container of a service.
fn nodes(state: &State, key: &str) -> Vec<&'static str> {
    state.containers_of(key).into_iter().map(|(node, _)| node).collect()
}

#[test]
fn placement_finds_the_hosts_with_the_bind_sources() {
    let mounting = |source: &str, is_read_only: bool| {
        let mount =
            json!({"type": "bind", "source": source, "target": "/in", "read_only": is_read_only});
        service("one", json!({"volumes": [mount], "deploy": replicas(1)}))
    };
    let services = json!({
        "db": mounting("./data-{{.Node.Hostname}}-{{.Task.Slot}}", false),
        "web": mounting("./conf-{{.Node.Hostname}}", true),
    });
    let file = File::new(swarm(json!({"services": services})));
    with_paused_clock(async {
        for node in ["h1", "h2"] {
            let mut state = State::new();
            for name in [format!("data-{node}-1"), format!("conf-{node}")] {
                state.docker(node).files.insert(format!("/nonexistent/shop/{name}"), String::new());
            }
            let deployed = succeeds(&state, Command::Save, &file).await;
            for key in ["db", "web"] {
                assert_eq!(nodes(&deployed.state, key), [node], "{}", deployed.output);
            }
        }
    });
}

/// A file whose `web` runs on `node`, mounts `/export` at `/uploads`, and has these `keys`.
fn uploader(node: &str, keys: Value) -> Value {
    let mut deploy = replicas(1);
    deploy["placement"] = json!({"constraints": [format!("node.hostname == {node}")]});
    let volumes = json!([{"type": "bind", "source": "/export", "target": "/uploads"}]);
    let web = service("one", json!({"volumes": volumes, "deploy": deploy, "x-overlayd": keys}));
    json!({"services": {"web": web}})
}

fn unlisted(node: &str) -> Rc<File> {
    File::new(uploader(node, json!({})))
}

fn listed(node: &str) -> Value {
    uploader(node, json!({"shared": ["/uploads"], "disposable": ["/cache"]}))
}

fn with_failover(mut file: Value) -> Value {
    file["services"]["web"]["x-overlayd"]["failover"] = json!(true);
    file
}

/// Deploys [`uploader`] on h1. Both hosts have `/export`, and the image has `VOLUME /cache`.
async fn deployed_without_keys() -> State {
    let mut state = State::new();
    for host in state.hosts.values_mut() {
        host.image_volumes.push("/cache");
        host.files.insert("/export/file".into(), "kept".into());
    }
    succeeds(&state, Command::Up, &unlisted("h1")).await.state
}

#[test]
fn unlisted_or_unmounted_paths_prevent_a_move_and_failover() {
    let mut unmounted = listed("h2");
    unmounted["services"]["web"]["volumes"][0]["source"] = json!("/absent");
    let hints = ["/uploads", "/cache", "docs/reference/x-overlayd.md"];
    let refusals: [(Value, &[&str]); 5] = [
        (uploader("h2", json!({})), &hints),
        (
            with_failover(uploader("h1", json!({"shared": "/uploads"}))),
            &["its image's VOLUME /cache"],
        ),
        (with_failover(listed("h1")), &["order: start-first"]),
        (uploader("h1", json!({"disposable": "/cahce"})), &["no mount at that path"]),
        (unmounted, &["/absent", "nothing was changed"]),
    ];
    with_paused_clock(async {
        let first = deployed_without_keys().await;
        let mut state = first.clone();
        for (file, phrases) in refusals {
            state = fails(&state, Command::Up, &File::new(file), phrases).await.state;
            assert_eq!(state.starts(), first.starts(), "{phrases:?}");
        }
        assert_up_to_date(&state, &File::new(listed("h1"))).await;
    });
}

#[test]
fn shared_and_disposable_mounts_allow_a_move() {
    let [on_first, on_second] = ["h1", "h2"].map(|node| File::new(listed(node)));
    with_paused_clock(async {
        let mut first = deployed_without_keys().await;
        first.drained.insert("h1");
        let stayed = succeeds(&first, Command::Up, &on_first).await;
        let summary = "shop is unchanged, but web stays on a drained node.";
        assert!(stayed.output.contains(summary), "{}", stayed.output);

        let moved = succeeds(&stayed.state, Command::Up, &on_second).await;
        let output = &moved.output;
        assert!(output.contains("stops first") && output.contains("shop is deployed."), "{output}");
        assert!(!output.contains("warning"), "{output}");
        assert_eq!(nodes(&moved.state, "web"), ["h2"]);
        let old = &first.hosts["h1"].containers[0].spec;
        let new = &moved.state.hosts["h2"].containers[0].spec;
        assert_eq!(new.binds["/uploads"], "/export");
        assert_ne!(new.volumes["/cache"], old.volumes["/cache"]);
        assert_up_to_date(&moved.state, &on_second).await;

        // Failover adds a standby, and leaves the replica alone.
        let mut state = moved.state.clone();
        state.drained.clear();
        let mut anywhere = with_failover(listed("h2"));
        anywhere["services"]["web"]["deploy"] =
            json!({"replicas": 1, "update_config": {"order": "start-first"}});
        state = succeeds(&state, Command::Up, &File::new(anywhere)).await.state;
        assert_eq!(nodes(&state, "web"), ["h1", "h2"]);
        assert_ne!(state.hosts["h1"].volumes, moved.state.hosts["h1"].volumes);
        state = succeeds(&state, Command::Up, &on_second).await.state;
        assert_eq!(state.starts(), moved.state.starts());
        assert_eq!(state.hosts["h1"].volumes, moved.state.hosts["h1"].volumes);

        // Without the keys, the data is where the container now runs.
        let refused = fails(&state, Command::Up, &unlisted("h1"), &["its data on h2"]).await;
        assert_eq!(nodes(&refused.state, "web"), ["h2"]);
    });
}
