use serde_json::json;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};

use super::*;

/// Responds to one request as a Docker in which the service has the containers `ids`. The container
/// `locked` is starting, and `broken` cannot be inspected. The ID of any other is its state. Without
/// `ids`, each request fails.
async fn respond(stream: UnixStream, ids: Option<&[&str]>) {
    let mut stream = BufReader::new(stream);
    let mut request = String::new();
    while !request.ends_with("\r\n\r\n") {
        assert_ne!(stream.read_line(&mut request).await.expect("a request"), 0);
    }
    if request.contains("/containers/locked/") {
        std::future::pending::<()>().await;
    }
    let (status, body) = match ids {
        Some(ids) if request.contains("/containers/json") => {
            // Without a filter, the locked container of the competitor is listed too.
            let others: &[&str] = if request.contains("shop") { &[] } else { &["locked"] };
            let listed = ids.iter().chain(others).map(|&id| {
                let state = if ["locked", "broken"].contains(&id) { "exited" } else { id };
                json!({"Id": id, "State": state})
            });
            ("200 OK", json!(Vec::from_iter(listed)))
        }
        Some(_) if !request.contains("/containers/broken/") => ("200 OK", json!({})),
        _ => ("500 Internal Server Error", json!({"message": "failed"})),
    };
    let body = body.to_string();
    let length = body.len();
    let response =
        format!("HTTP/1.1 {status}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}");
    stream.write_all(response.as_bytes()).await.expect("the client waits");
}

async fn passes(ids: Option<&'static [&'static str]>) -> bool {
    let dir = tempfile::Builder::new().prefix("ovt-").tempdir().expect("a directory");
    let socket = dir.path().join("docker.sock");
    let listener = UnixListener::bind(&socket).expect("a new socket");
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(respond(stream, ids));
        }
    });
    let path = socket.to_string_lossy();
    let docker = Docker::connect_with_unix(&path, 60, bollard::API_DEFAULT_VERSION);
    let holder = Holder { project: "shop".into(), service: "db".into(), replica: "1".into() };
    may_be_requester(&docker.expect("a client"), &holder).await
}

#[tokio::test]
async fn reserved_address_is_refused_while_no_container_of_its_service_connects() {
    assert!(!passes(Some(&[])).await, "the replica was pruned");
    assert!(!passes(Some(&["exited", "running"])).await);
}

#[tokio::test]
async fn reservation_never_keeps_its_replica_from_starting() {
    assert!(passes(Some(&["running", "locked"])).await);
    assert!(passes(Some(&["running", "created"])).await, "a new replica needs no inspection");
    assert!(passes(Some(&["restarting"])).await, "a crashed replica needs no inspection");
    assert!(passes(Some(&["broken"])).await, "a failure proves nothing");
    assert!(passes(None).await, "Docker cannot list its containers");
}
