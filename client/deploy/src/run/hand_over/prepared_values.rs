//! Moves the secrets and configs that `--prepare` has saved to another manager. They may be the only
//! copies, because `docker stack rm` deletes Swarm's.
//!
//! No record names them, and the departing node is untrusted. Their number, their size and the time
//! are therefore limited, for all stacks together.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api::client::Client;
use api::error::{Failure, escape_untrusted};
use api::names::check_project_name;
use api::types::{DockerDaemon, Node};
use tokio::time::{Instant, timeout, timeout_at};

use crate::host::Host;
use crate::output::{Output, caused};
use crate::run::fleet::{Fleet, is_down};
use crate::run::store::ReleaseStore;

/// Bounds the time by which the node's agent delays its removal.
const AGENT_TIMEOUT: Duration = Duration::from_secs(5);
const MOVE_TIMEOUT: Duration = Duration::from_secs(600);
const MAX_STACKS: usize = 256;
const MAX_FILES: usize = 1024;
const MAX_BYTES: usize = 64 << 20;

/// What has been read from the departing node.
#[derive(Default)]
struct Usage {
    files: usize,
    bytes: usize,
}

/// The stacks whose values `--prepare` has saved on `node`.
pub(super) async fn stacks(client: &Client, node: &Node) -> BTreeSet<String> {
    if is_down(node) {
        return BTreeSet::new();
    }
    let daemon = timeout(AGENT_TIMEOUT, client.docker_daemon(&node.id)).await;
    let Ok(Ok(DockerDaemon { mut prepared_stacks, .. })) = daemon else { return BTreeSet::new() };
    // The names become paths on the other managers.
    prepared_stacks.retain(|stack| check_project_name(stack).is_ok());
    prepared_stacks
}

/// Whether `node` has values for the project of `fleet`.
pub(super) async fn exist(fleet: &Fleet, node: &Node) -> bool {
    let Ok(leaving) = fleet.host(&node.name) else { return false };
    leaving.swarm_values().await.is_ok_and(|names| !names.is_empty())
}

/// Moves the values of `stacks`, and reports those that stay.
pub(super) async fn move_all(
    fleet: Result<&Fleet, &Failure>,
    node: &Node,
    stacks: &BTreeSet<String>,
    output: Output<'_>,
) {
    let deadline = Instant::now() + MOVE_TIMEOUT;
    let mut usage = Usage::default();
    for stack in stacks.iter().take(MAX_STACKS) {
        let moved = async {
            let fleet = fleet.map_err(Failure::clone)?.for_project(stack);
            move_stack(&fleet, node, &mut usage).await
        };
        let result = timeout_at(deadline, moved).await;
        let result = result.unwrap_or_else(|_| Err(Failure::new("the copy has timed out")));
        report(&node.name, stack, result, output);
    }
    if let Some(next) = stacks.iter().nth(MAX_STACKS) {
        let cause = format!("only {MAX_STACKS} stacks are moved, so the later ones stay too");
        report(&node.name, next, Err(Failure::new(cause)), output);
    }
}

/// Returns the new place of the values.
async fn move_stack(fleet: &Fleet, node: &Node, usage: &mut Usage) -> Result<String, Failure> {
    let leaving = fleet.host(&node.name)?;
    if !leaving.shares_state() {
        return Err(Failure::new(format!("{} cannot use the shared directory", leaving.login())));
    }
    let managers = ReleaseStore(fleet).managers();
    let Some(target) = managers.into_iter().find(|manager| manager.shares_state()) else {
        return Err(Failure::new("no other manager is reachable"));
    };
    fleet.lock().await?;
    let existing = target.swarm_values().await?;
    for (name, value) in read(leaving, usage).await? {
        if !existing.contains(&name) {
            target.write_swarm_file(&name, &value).await?;
        }
        if target.read_swarm_value(&name).await? != value {
            let name = escape_untrusted(&name);
            return Err(Failure::new(format!("{} has another value as {name}", target.name)));
        }
    }
    leaving.delete_swarm_values().await?;
    Ok(format!("{} on {}", target.swarm_file(""), target.name))
}

/// Reads one stack's values by name, unless they exceed a limit.
async fn read(leaving: &Host, usage: &mut Usage) -> Result<BTreeMap<String, Vec<u8>>, Failure> {
    let names = leaving.swarm_values().await?;
    if usage.files + names.len() > MAX_FILES {
        return Err(Failure::new(format!("the node has more than {MAX_FILES} such files")));
    }
    usage.files += names.len();
    let mut values = BTreeMap::new();
    for name in names {
        let value = leaving.read_swarm_value(&name).await?;
        usage.bytes += value.len();
        if usage.bytes > MAX_BYTES {
            let limit = MAX_BYTES >> 20;
            return Err(Failure::new(format!("the node has more than {limit} MiB of such files")));
        }
        values.insert(name, value);
    }
    Ok(values)
}

fn report(node: &str, stack: &str, result: Result<String, Failure>, output: Output<'_>) {
    let subject = format!("the secrets and configs that --prepare has saved for {stack}");
    match result {
        Ok(place) => output.explain(&format!("{node}: moved {subject} to {place}")),
        Err(cause) => output.warn(&caused(format!("{node} keeps {subject}"), cause).hint(format!(
            "if it is still a member, run `overlayd node demote {node}` on a manager; otherwise, \
             copy those that you need from /var/lib/overlayd-shared/state/overlayd/{node}/{stack}/swarm \
             on {node}, and delete them"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::process::ExitStatus;

    use async_trait::async_trait;
    use tokio::io::{empty, sink};

    use super::*;
    use crate::host::Cpu;
    use crate::host::operation::HostOperation;
    use crate::host::shell::Shell;
    use crate::host::transport::{Process, Transport};

    /// A directory with files of one size.
    struct Files {
        count: usize,
        bytes: usize,
    }

    #[async_trait(?Send)]
    impl Transport for Files {
        async fn start(&self, operation: &HostOperation) -> io::Result<Process<'static>> {
            let output = match operation {
                HostOperation::ListDirectory { .. } => {
                    String::from_iter((0..self.count).map(|index| format!("secret-{index}\n")))
                }
                _ => "x".repeat(self.bytes),
            };
            let output = Box::new(io::Cursor::new(output));
            let exit = Box::pin(async { Ok(ExitStatus::default()) });
            Ok(Process::new(Box::new(sink()), output, Box::new(empty()), exit))
        }
    }

    #[tokio::test]
    async fn limits_apply_to_all_stacks_together() {
        for (count, bytes, limit) in [(600, 1, "1024 such files"), (40, 1 << 20, "64 MiB")] {
            let shell = Shell::new(Box::new(Files { count, bytes }));
            let leaving = Host::stub("h2", false).with_machine(shell, Cpu::default());
            let mut usage = Usage::default();
            assert_eq!(read(&leaving, &mut usage).await.expect("it fits").len(), count);
            let second = read(&leaving, &mut usage).await.map(drop);
            assert!(second.is_err_and(|failure| failure.message.contains(limit)), "{limit}");
        }
    }
}
