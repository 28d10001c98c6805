//! A rerun of `node add --init` against a stub of the agent.

use std::cell::{Cell, RefCell};
use std::path::{Path, PathBuf};

use data_encoding::{BASE32_NOPAD, BASE64};
use gossip::genesis::{self, GenesisParams};
use gossip::{Hlc, NodeKey, PublicKey};
use serde_json::json;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, copy, sink};
use tokio::net::UnixListener;

use super::*;
use crate::host::shell::Shell;
use crate::provision::machine::Format;
use crate::provision::membership::RecoveryStore;

/// The key that an interrupted run has left.
struct PendingKey {
    public: PublicKey,
    is_finished: Cell<bool>,
}

impl RecoveryStore for PendingKey {
    fn pending(&self) -> Option<&Path> {
        (!self.is_finished.get()).then_some(Path::new("key.pending"))
    }

    fn check(&self) -> Result<(), Failure> {
        Ok(())
    }

    fn begin(&self) -> Result<String, Failure> {
        Ok(BASE32_NOPAD.encode(&self.public.0).to_ascii_lowercase())
    }

    fn discard(&self) {
        panic!("another cluster may have the key");
    }

    fn finish(&self, _: &str) -> Result<PathBuf, Failure> {
        self.is_finished.set(true);
        Ok("key".into())
    }
}

fn status() -> Status {
    let node = json!({"id": "a", "name": "h1", "this": true, "role": "manager",
        "admitted": "genesis", "state": "alive", "labels": {SSH_LABEL: "ssh://h1"}});
    let cluster = Cluster { id: "c".into(), name: "test".into(), level: None, pool: None };
    let node = serde_json::from_value(node).expect("a node");
    Status { cluster: Some(cluster), node: Some(node), ..Status::default() }
}

/// The backup of the first manager of a cluster with this recovery key.
fn backup(recovery: PublicKey) -> String {
    let params = GenesisParams::new("test", recovery, [0; 32]);
    let created = genesis::create(params, &NodeKey::from_seed([1; 32]), Hlc::from_unix_ms(1));
    let (record, _) = created.expect("a valid name");
    let payload = backup_file::Payload {
        created_unix_ms: 1,
        node_name: "h1".into(),
        node_key: [1; 32],
        seal_key: [2; 32],
        advertise: None,
        admission_chain: vec![record.clone()],
        records: vec![record],
        peer_addresses: [].into(),
    };
    let file = backup_file::encode(&payload, &[]).expect("a small backup");
    json!({"base64": BASE64.encode(&file)}).to_string()
}

/// Without a `recovery` key, the backup is unreadable.
async fn serve(listener: UnixListener, recovery: Option<PublicKey>) {
    while let Ok((stream, _)) = listener.accept().await {
        let mut stream = BufReader::new(stream);
        let mut line = String::new();
        stream.read_line(&mut line).await.expect("a request");
        let body = if line.contains("backup") {
            recovery.map(backup).unwrap_or_default()
        } else {
            json!(status()).to_string()
        };
        let reply = format!("HTTP/1.0 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        stream.write_all(reply.as_bytes()).await.expect("an open connection");
        copy(&mut stream, &mut sink()).await.expect("the rest of the request");
    }
}

#[tokio::test]
async fn pending_key_is_presented_only_if_the_cluster_has_it() {
    let [own, other] = [3, 4].map(|seed| NodeKey::from_seed([seed; 32]).public());
    for recovery in [Some(own), Some(other), None] {
        let is_valid = recovery == Some(own);
        let directory = tempfile::Builder::new().prefix("ovt-").tempdir().expect("a directory");
        let client = Client::new(directory.path().join("api.sock"));
        let listener = UnixListener::bind(client.socket()).expect("a free path");
        let key = PendingKey { public: own, is_finished: Cell::new(false) };
        let init = NewCluster { name: None, pool: None, trusted: None, recovery: &key };
        let host = NewHost { destination: "ssh://h1".parse().expect("a URL"), advertise: None };
        let machine = Machine {
            name: "h1".into(),
            shell: Shell::local(),
            cpu: String::new(),
            format: Format::Tar,
            has_data: true,
            installed: None,
        };
        let candidate = Candidate { host: &host, machine, status: Some(status()), artifact: None };
        let lines = RefCell::new(String::new());
        let print = |_, line: &str| lines.borrow_mut().push_str(line);
        let result = tokio::select! {
            () = serve(listener, recovery) => panic!("the stub has stopped"),
            result = candidate.create_cluster(&client, &init, Output(&print)) => result,
        };
        assert_eq!(result.is_ok(), is_valid, "{result:?}");
        assert_eq!(key.is_finished.get(), is_valid);
        assert_eq!(lines.borrow().contains("recovery key"), recovery != Some(other), "{lines:?}");
    }
}
