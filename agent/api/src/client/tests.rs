use axum::Json;
use axum::extract::{Path as Segment, Query};
use axum::routing::{delete, get, post};

use super::*;
use crate::error::Failure;
use crate::error::report;
use crate::testing::serve;
use crate::types::*;

#[tokio::test]
async fn a_path_parameter_is_percent_encoded() {
    let app = axum::Router::new().route(
        "/v1/networks/{network}",
        delete(|Segment(network): Segment<String>| async move {
            assert_eq!(network, "app/we b?");
            Json(serde_json::json!({}))
        }),
    );
    let agent = serve(app);
    Client::new(&agent.socket).remove_network("app/we b?").await.expect("served");
}

#[tokio::test]
async fn two_path_parameters_and_a_body_reach_the_handler() {
    use crate::types::Backend;

    let app = axum::Router::new().route(
        "/v1/services/{service}/backends/{backend}/drain",
        post(
            |Segment((service, name)): Segment<(String, String)>,
             Json(request): Json<DrainRequest>| async move {
                assert_eq!((service.as_str(), name.as_str()), ("shop_web", "app/web 1"));
                Json(Backend {
                    id: "e".into(),
                    name,
                    network: "app".into(),
                    node: "h1".into(),
                    ips: Vec::new(),
                    health: "healthy".into(),
                    weight: 1,
                    ready: request.undo,
                    reason: None,
                    connections_end_ms: None,
                    container: None,
                    draining: false,
                })
            },
        ),
    );
    let agent = serve(app);
    let client = Client::new(&agent.socket);
    let backend = client
        .drain_backend("shop_web", "app/web 1", &DrainRequest { undo: true })
        .await
        .expect("served");
    assert!(backend.ready);
}

#[tokio::test]
async fn an_error_response_keeps_its_causes_and_hint() {
    let refusal = Failure {
        code: "unknown_network".into(),
        message: "there is no network app".into(),
        causes: vec!["it was removed".into()],
        hint: Some("overlayd network ls".into()),
        ..Failure::default()
    };
    let app = axum::Router::new()
        .route("/v1/endpoints", post(|| async { (StatusCode::NOT_FOUND, Json(refusal)) }));
    let agent = serve(app);
    let error = Client::new(&agent.socket).attach(&AttachRequest::default()).await;
    let error = error.expect_err("refused");
    assert_eq!(error.code(), Some("unknown_network"));
    assert!(error.has_code(codes::ErrorCode::UnknownNetwork));
    assert_eq!(
        report(&Failure::from(error).into()),
        "error: there is no network app\n  why: it was removed\n  try: overlayd network ls\n"
    );
}

#[tokio::test]
async fn a_flag_is_sent_as_a_query_parameter() {
    #[derive(serde::Deserialize)]
    struct Force {
        force: bool,
    }
    let app = axum::Router::new().route(
        "/v1/nodes/{node}",
        delete(|Query(query): Query<Force>| async move {
            let code = if query.force { "forced" } else { "plain" };
            let error = Failure {
                code: code.into(),
                message: String::new(),
                causes: Vec::new(),
                hint: None,
                ..Failure::default()
            };
            (StatusCode::CONFLICT, Json(error))
        }),
    );
    let agent = serve(app);
    let error = Client::new(&agent.socket).remove_node("a", true).await;
    assert_eq!(error.expect_err("refused").code(), Some("forced"));
}

#[tokio::test]
async fn an_unparsable_response_is_an_error() {
    let app = axum::Router::new().route("/v1/status", get(|| async { "hello" }));
    let agent = serve(app);
    let error = Client::new(&agent.socket).status().await.expect_err("not JSON");
    assert!(matches!(error, ClientError::Answer { status: 200, .. }), "{error:?}");
}

#[tokio::test]
async fn without_an_agent_the_error_says_how_to_start_one() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let error = Client::new(dir.path().join("api.sock")).status().await;
    let text = report(&Failure::from(error.expect_err("no agent")).into());
    assert!(text.starts_with("error: the agent is not running: no process listens on "), "{text}");
    assert!(text.contains("systemctl start overlayd"), "{text}");
}

#[tokio::test]
async fn a_slow_request_continues_only_while_the_agent_responds() {
    use std::sync::Arc;
    use tokio::sync::Semaphore;

    let deadline = Duration::from_millis(20);
    let request = || (Method::GET, "/slow".to_owned(), None);
    let unresponsive = serve(axum::Router::new().fallback(std::future::pending::<()>));
    let client = Client::new(&unresponsive.socket);
    let late = client.exchange_while_responsive(request(), deadline).await;
    assert!(matches!(late, Err(ClientError::Timeout { after }) if after == deadline));

    // This response comes only after three probes, which take longer than the deadline.
    // On a busy machine a probe can time out, so the deadline doubles with each attempt.
    for attempt in 0..10 {
        let probes = Arc::new(Semaphore::new(0));
        let counted = probes.clone();
        let slow = get(move || async move { drop(probes.acquire_many(3).await) });
        let probe = move || async move { counted.add_permits(1) };
        let agent = serve(axum::Router::new().route("/slow", slow).fallback(probe));
        let client = Client::new(&agent.socket);
        if client.exchange_while_responsive(request(), deadline * (1 << attempt)).await.is_ok() {
            return;
        }
    }
    panic!("the client gave up on a responsive agent");
}
