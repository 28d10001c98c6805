//! Answers liveness queries by checking whether each endpoint's process and namespace still exist.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::net::UdpSocket;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::debug;
use types::EndpointId;

use crate::ended::{BUFFER, Lifetime, LivenessMessage, mounted};
use crate::file_id::FileId;
use crate::message::LifetimesChange;
use crate::process::ProcessExt;

/// The lifetimes of this host's endpoints.
#[derive(Debug, Default)]
pub(super) struct Lifetimes(Mutex<BTreeMap<EndpointId, (Lifetime, Option<FileId>)>>);

impl Lifetimes {
    /// Applies a change from the agent.
    pub(super) fn apply(&self, change: LifetimesChange) {
        let mut lifetimes = self.0.lock();
        if change.whole {
            lifetimes.clear();
        }
        for id in change.gone {
            lifetimes.remove(&id);
        }
        for (id, life) in change.new {
            // A namespace that is not visible to this process is not checked.
            let namespace = life.namespace.as_deref().and_then(mounted);
            lifetimes.insert(id, (life, namespace));
        }
    }

    /// Answers liveness queries until cancelled.
    pub(super) async fn answer(self: Arc<Self>, socket: UdpSocket, cancel: CancellationToken) {
        let mut buffer = [0; BUFFER];
        loop {
            let received = tokio::select! {
                () = cancel.cancelled() => return, // cancel-safe: a token stays cancelled
                // cancel-safe: a datagram stays in the socket
                received = socket.recv_from(&mut buffer) => received,
            };
            let answered = match received {
                Ok((length, from)) => match self.reply_to(&buffer[..length]) {
                    Some(answer) => socket.send_to(&answer, from).await.map(drop),
                    None => Ok(()),
                },
                Err(error) => Err(error),
            };
            if let Err(error) = answered {
                debug!(%error, "cannot answer a liveness query");
                sleep(PAUSE).await;
            }
        }
    }

    fn reply_to(&self, question: &[u8]) -> Option<Vec<u8>> {
        let mut asked = LivenessMessage::decode(question)?;
        let lifetimes = self.0.lock();
        asked.endpoints.retain(|id| lifetimes.get(id).is_some_and(has_ended));
        Some(asked.encode())
    }
}

fn has_ended((life, namespace): &(Lifetime, Option<FileId>)) -> bool {
    let process = life.process.is_some_and(|process| !process.is_alive());
    let at = life.namespace.as_deref().filter(|_| namespace.is_some());
    process || at.is_some_and(|path| mounted(path) != *namespace)
}

/// The delay after a socket error, to avoid a busy loop.
const PAUSE: Duration = Duration::from_millis(100);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process::Process;

    const IDS: [EndpointId; 4] = [
        EndpointId::from_bytes([1; 16]),
        EndpointId::from_bytes([2; 16]),
        EndpointId::from_bytes([3; 16]),
        EndpointId::from_bytes([4; 16]),
    ];

    fn ended(lifetimes: &Lifetimes) -> Vec<EndpointId> {
        let question = LivenessMessage { nonce: [7; 16], endpoints: IDS.to_vec() };
        let answer = lifetimes.reply_to(&question.encode()).expect("a question");
        let answer = LivenessMessage::decode(&answer).expect("an answer");
        assert_eq!(answer.nonce, question.nonce);
        answer.endpoints
    }

    #[test]
    fn endpoint_expires_with_its_process_or_namespace() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let mut child = std::process::Command::new("sleep").arg("60").spawn().expect("everywhere");
        let process = Process::from_pid(child.id()).expect("it runs");
        let by = |process, namespace| Lifetime { process, namespace };
        let new = vec![
            (IDS[0], by(Some(process), None)),
            (IDS[1], by(None, Some(file.path().to_owned()))),
            (IDS[2], by(None, Some("/nonexistent/netns".into()))),
        ];
        let lifetimes = Lifetimes::default();
        lifetimes.apply(LifetimesChange { whole: true, new, ..LifetimesChange::default() });
        assert_eq!(ended(&lifetimes), []);

        child.kill().expect("ours");
        child.wait().expect("ours");
        assert_eq!(ended(&lifetimes), IDS[..1]);
        drop(file);
        assert_eq!(ended(&lifetimes), IDS[..2], "what was never seen tells nothing");
        lifetimes.apply(LifetimesChange { gone: vec![IDS[0]], ..LifetimesChange::default() });
        assert_eq!(ended(&lifetimes), IDS[1..2]);
        lifetimes.apply(LifetimesChange { whole: true, ..LifetimesChange::default() });
        assert_eq!(ended(&lifetimes), []);
    }

    #[test]
    fn malformed_query_gets_no_reply() {
        let lifetimes = Lifetimes::default();
        for length in [0, 15, 17, 31, 33, 16 * 62] {
            assert_eq!(lifetimes.reply_to(&vec![0; length]), None, "{length} bytes");
        }
        assert_eq!(lifetimes.reply_to(&[5; 16 * 61]).expect("the longest"), [5; 16]);
    }
}
