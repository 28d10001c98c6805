//! `overlayd apply` against a mock agent whose service `web` is on an isolated network.

use std::process::Output;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use api::testing::{network, serve};
use api::types::{ApplyRequest, Convergence, DataPlane};
use axum::routing::{MethodRouter, get, post};
use axum::{Json, Router};
use serde_json::{Value, json};
use tokio::process::Command;

/// A file that moves `web` to an open network.
const MOVED: &str = "name: shop\nservices: {web: {image: app, networks: [b]}}\nnetworks: {b: {}}\n";

fn answer(body: Value) -> MethodRouter {
    get(move || std::future::ready(Json(body.clone())))
}

fn agent(has_written: Arc<AtomicBool>, policies: Value) -> Router {
    let status = json!({
        "version": env!("CARGO_PKG_VERSION"), "phase": "joined", "problems": [],
        "members": {"alive": 1, "suspect": 0, "down": 0},
        "converged": Convergence::default(), "data_plane": DataPlane::default(),
    });
    let mut isolated = json!(network());
    isolated["name"] = json!("shop_a");
    isolated["isolated"] = json!(true);
    let project = json!({"services": [{"name": "web", "networks": {"shop_a": {}}}]});
    let apply = move |Json(request): Json<ApplyRequest>| {
        has_written.fetch_or(!request.dry_run, Ordering::Relaxed);
        let change = json!({"action": "create", "subject": "network", "name": "shop_b"});
        std::future::ready(Json(json!({"applied": !request.dry_run, "changes": [change]})))
    };
    Router::new()
        .route("/v1/status", answer(status))
        .route("/v1/projects", answer(json!([])))
        .route("/v1/projects/shop", answer(project))
        .route("/v1/networks", answer(json!([isolated])))
        .route("/v1/policies", answer(policies))
        .route("/v1/endpoints", answer(json!([])))
        .route("/v1/apply", post(apply))
}

/// Applies `file`, and returns the output and whether the agent was asked for a change.
async fn apply(file: &str, flags: &[&str]) -> (Output, bool) {
    apply_with_policies(file, flags, json!([])).await
}

async fn apply_with_policies(file: &str, flags: &[&str], policies: Value) -> (Output, bool) {
    let has_written = Arc::new(AtomicBool::new(false));
    let served = serve(agent(has_written.clone(), policies));
    let directory = tempfile::tempdir().expect("a temporary directory");
    std::fs::write(directory.path().join("compose.yaml"), file).expect("a writable directory");
    let mut command = Command::new(env!("CARGO_BIN_EXE_overlayd-client"));
    command.env_clear().current_dir(directory.path()).arg("--socket").arg(&served.socket);
    command.args(["apply", "--quiet", "-f", "compose.yaml"]).args(flags);
    let output = command.output().await.expect("the binary starts");
    (output, has_written.load(Ordering::Relaxed))
}

#[tokio::test]
async fn apply_refuses_a_move_from_an_isolated_network_to_an_open_one() {
    let (output, has_written) = apply(MOVED, &[]).await;
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(error.contains("web is isolated on shop_a, but would be open"), "{output:?}");
    assert_eq!((output.status.code(), has_written), (Some(1), false));
}

#[tokio::test]
async fn apply_accepts_the_move_with_the_isolation_or_the_flag() {
    let closed = MOVED.replace("b: {}", "b: {x-overlayd: {isolated: true}}");
    for (file, flags) in [(closed.as_str(), &[][..]), (MOVED, &["--lift-restrictions"][..])] {
        let (output, has_written) = apply(file, flags).await;
        assert!(output.status.success() && has_written, "{output:?}");
    }
}

#[tokio::test]
async fn apply_checks_an_added_service_in_place_of_one_that_the_files_lack() {
    let renamed = MOVED.replace("web:", "site:");
    for flags in [&[][..], &["--prune"]] {
        let (output, has_written) = apply(&renamed, flags).await;
        assert!(String::from_utf8_lossy(&output.stderr).contains("in place of web"), "{output:?}");
        assert!(!has_written);
    }
}

#[tokio::test]
async fn apply_keeps_the_policy_of_a_container_that_does_not_run() {
    let file = MOVED.replace("image: app", "image: app, hostname: www");
    let file = file.replace("b: {}", "b: {x-overlayd: {isolated: true}}");
    for (source, is_own) in [("shop-web-1", true), ("www", true), ("db", false)] {
        let policy = json!({
            "id": "1", "network": "shop_a", "from": source, "to": "outside", "ports": [],
            "allow_to": ["192.0.2.1"],
        });
        let (output, has_written) = apply_with_policies(&file, &[], json!([policy])).await;
        let error = String::from_utf8_lossy(&output.stderr);
        assert_eq!(error.contains("web would lose the outbound list"), is_own, "{output:?}");
        assert_eq!(has_written, !is_own, "{source}: {output:?}");
    }
}

#[tokio::test]
async fn apply_matches_policies_by_the_labels_that_endpoints_get() {
    let labels = "labels: {overlayd.tier: back}, deploy: {labels: {overlayd.zone: x}}";
    let file = MOVED.replace("image: app", &format!("image: app, {labels}"));
    for (target, is_kept) in [
        ("com.docker.compose.service=web", true),
        ("overlayd.tier=back", true),
        ("overlayd.zone=x", false),
    ] {
        let policy =
            json!({"id": "1", "network": "shop_b", "from": "proxy", "to": target, "ports": []});
        let (output, has_written) = apply_with_policies(&file, &[], json!([policy])).await;
        assert_eq!(has_written, is_kept, "{target}: {output:?}");
    }
}
