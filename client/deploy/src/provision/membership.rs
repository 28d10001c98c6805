//! Makes a host with a running agent a member: it creates a cluster, or joins one.

use std::path::PathBuf;
use std::time::Duration;

use api::client::Client;
use api::error::{Failure, told};
use api::types::{Cluster, InitRequest, Node, NodeLabelsRequest, Status, TokenRequest};
use codes::ErrorCode;

use super::machine::Machine;
use super::wait::{alive, until};
use crate::host::manager::{Manager, SshUrl};
use crate::host::route::SSH_LABEL;
use crate::host::shell::failed;
use crate::output::{Output, wrap};

/// Joins through the peers `$1` with the token on the input, and advertises `$2` unless it is empty.
const JOIN: &str = r#"change overlayd join --quiet --token - ${2:+"--advertise=$2"} -- "$1""#;

const TOKEN_SECONDS: u64 = 10 * 60;
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Keeps a new cluster's recovery key on this machine. The key is pending from before the cluster
/// exists until its file has the final name.
pub trait RecoveryStore {
    /// Whether an interrupted run has left a key.
    fn is_pending(&self) -> bool;

    /// Checks that a key can be saved.
    fn check(&self) -> Result<(), Failure>;

    /// Saves a new key unless one is pending, and returns the public half.
    fn begin(&self) -> Result<String, Failure>;

    /// Deletes the pending key, which no cluster has.
    fn discard(&self);

    /// Gives the pending key its final name.
    fn finish(&self, cluster_id: &str) -> Result<PathBuf, Failure>;
}

/// The cluster that `node add --init` creates.
pub struct NewCluster<'a> {
    /// The cluster's name.
    pub name: Option<String>,
    /// The address pool, as `CIDR[,PREFIX]`.
    pub pool: Option<String>,
    /// Where its recovery key goes.
    pub recovery: &'a dyn RecoveryStore,
}

impl NewCluster<'_> {
    /// Whether an earlier run of this command created the cluster of a host.
    pub(super) fn is_created(&self, cluster: &Cluster, node: &Node) -> bool {
        node.admitted == "genesis"
            && self.name.as_ref().is_none_or(|name| *name == cluster.name)
            && (self.recovery.is_pending() || node.labels.contains_key(SSH_LABEL))
    }

    /// Creates the cluster through the API, which gets only the public half of the recovery key.
    pub(super) async fn create(
        &self,
        client: &Client,
        advertise: Option<&str>,
    ) -> Result<(), Failure> {
        let is_resumed = self.recovery.is_pending();
        let request = InitRequest {
            name: self.name.clone(),
            recovery: self.recovery.begin()?,
            advertise: advertise.map(str::to_owned),
            pool: self.pool.clone(),
            workers_may: None,
            encrypted: false,
        };
        let answer = client.init(&request).await.inspect_err(|error| {
            if !is_resumed && error.has_code(ErrorCode::BadRequest) {
                self.recovery.discard();
            }
        })?;
        // The answer has tokens for manual joins, which are never shown.
        for token in [answer.manager_token, answer.worker_token] {
            client.revoke_token(&token).await?;
        }
        Ok(())
    }
}

/// Returns the agent's own node and its cluster, and requires a manager.
pub(super) async fn manager(client: &Client) -> Result<(Cluster, Node), Failure> {
    let Status { cluster, node, .. } = client.status().await?;
    match cluster.zip(node) {
        Some((cluster, node)) if node.role == "manager" => Ok((cluster, node)),
        Some((_, node)) => {
            let message = format!("this command needs a manager, and {} is a worker", node.name);
            Err(Failure::forbidden(ErrorCode::NotAManager, message)
                .hint("run it on a manager, or name one with -H"))
        }
        None => Err(Failure::conflict(ErrorCode::NotJoined, "the agent is not in a cluster")
            .hint("create one with `overlayd node add --init`, or name a manager with -H")),
    }
}

/// Returns the status of a host's agent, once that is neither starting nor joining.
pub(super) async fn settled_status(machine: &Machine) -> Result<Status, Failure> {
    let what = format!("the agent on {}", machine.name);
    let hint = "see `overlayd status` and `journalctl -u overlayd` there";
    until(&what, SETTLE_TIMEOUT, async || {
        let status = machine.status().await.map_err(failed(format!("cannot ask {what}"), hint))?;
        match status.phase.as_str() {
            "starting" | "joining" => {
                Err(Failure::new(format!("{what} is still {}", status.phase)).hint(hint))
            }
            _ => Ok(status),
        }
    })
    .await
}

/// Returns the ID of a host's node, if it has one. Fails unless that is in the cluster `expected`.
pub(super) fn node_id(
    host: &str,
    status: Status,
    expected: Option<&str>,
) -> Result<Option<String>, Failure> {
    let message = match (status.phase.as_str(), status.cluster.zip(status.node)) {
        ("unjoined", _) => return Ok(None),
        ("joined", Some((cluster, node))) if Some(&*cluster.id) == expected => {
            return Ok(Some(node.id));
        }
        ("joined", Some((cluster, _))) => {
            format!("{host} is a member of another cluster, {}", told(&cluster.name))
        }
        (phase, _) => format!("the agent on {host} cannot join in the phase `{}`", told(phase)),
    };
    Err(Failure::new(message).hint("to reuse the host, run `overlayd node leave` there"))
}

/// Joins a host with a token of its own, and returns the ID of its node.
pub(super) async fn join(
    client: &Client,
    machine: &Machine,
    role: &str,
    advertise: Option<&str>,
    output: Output<'_>,
) -> Result<String, Failure> {
    let (host, (cluster, manager)) = (&machine.name, manager(client).await?);
    let peers = manager.address.unwrap_or_default().replace(' ', "");
    let request =
        TokenRequest { role: Some(role.into()), ttl_seconds: Some(TOKEN_SECONDS), uses: Some(1) };
    let minted = client.create_token(&request).await?;
    let arguments = [&peers, advertise.unwrap_or_default()];
    let result =
        machine.change("the join", JOIN, &arguments, || Ok(minted.secret.as_bytes())).await;
    if let Err(error) = client.revoke_token(&minted.token.id).await {
        let message = format!("cannot revoke the token of {host}, which expires in 10 minutes");
        let hint = format!("overlayd token revoke {}", minted.token.id);
        output.warn(&wrap(message, error.into(), &hint));
    }
    // The status decides, because a join that is repeated after a lost connection fails.
    node_id(host, settled_status(machine).await?, Some(&cluster.id))?.ok_or_else(|| {
        let hint = "correct the cause, then run this command again";
        let failure = Failure::new(format!("{host} could not join through {peers}")).hint(hint);
        result.err().iter().fold(failure, |failure, error| failure.because(error))
    })
}

/// Waits until the manager reaches a new member.
pub(super) async fn reachable(client: &Client, host: &str, id: &str) -> Result<Node, Failure> {
    let what = format!("the manager to reach {host}");
    until(&what, SETTLE_TIMEOUT, async || alive(client, id).await).await.map_err(|cause| {
        let hint = "`overlayd test` finds blocked ports; then run this command again";
        wrap(format!("{host} has joined, but is unreachable"), cause, hint)
    })
}

/// Stores how later commands log in to a node, unless that is known.
pub(super) async fn record_destination(
    client: &Client,
    node: &Node,
    destination: &SshUrl,
) -> Result<(), Failure> {
    if node.labels.contains_key(SSH_LABEL) {
        return Ok(());
    }
    // The user of `-H` is the default, and differs between operators.
    let default_user = Manager::for_client(client).and_then(|manager| manager.url().user.clone());
    let mut destination = destination.clone();
    destination.user.take_if(|user| Some(&*user) == default_user.as_ref());
    let add = [(SSH_LABEL.to_owned(), destination.to_string())].into();
    match client.label_node(&node.id, &NodeLabelsRequest { add, remove: [].into() }).await {
        // A cluster whose level has no labels has no deployments either.
        Err(error) if !error.has_code(ErrorCode::UpgradeRequired) => Err(error.into()),
        _ => Ok(()),
    }
}
