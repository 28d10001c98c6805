//! The membership of hosts, and the creation of a cluster.

use std::path::{Path, PathBuf};
use std::time::Duration;

use api::client::{Client, ClientError};
use api::error::{Failure, escape_untrusted};
use api::types::{Cluster, InitRequest, Node, NodeLabelsRequest, Status};
use backup_file::Backup;
use codes::ErrorCode;
use data_encoding::BASE32_NOPAD;

use super::machine::Machine;
use super::wait::{alive, until};
use crate::host::manager::{Manager, SshUrl};
use crate::host::route::SSH_LABEL;
use crate::host::shell::failed;
use crate::output::wrap;

const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Keeps a new cluster's recovery key on this machine. The key is pending from before the cluster
/// exists until its file has the final name.
pub trait RecoveryStore {
    /// The file of the pending key, if there is one.
    fn pending(&self) -> Option<&Path>;

    /// Checks that a key can be saved.
    fn check(&self) -> Result<(), Failure>;

    /// Saves a new key unless one is pending, and returns the public half in base32.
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
    /// Its trusted ranges.
    pub trusted: Option<String>,
    /// Where its recovery key goes.
    pub recovery: &'a dyn RecoveryStore,
}

impl NewCluster<'_> {
    /// Whether an earlier run of this command created the cluster of a host.
    pub(super) fn is_created(&self, cluster: &Cluster, node: &Node) -> bool {
        node.admitted == "genesis"
            && self.name.as_ref().is_none_or(|name| *name == cluster.name)
            && (self.recovery.pending().is_some() || node.labels.contains_key(SSH_LABEL))
    }

    /// Creates the cluster through the API, which gets only the public half of the recovery key.
    pub(super) async fn create(
        &self,
        client: &Client,
        advertise: Option<&str>,
    ) -> Result<(), Failure> {
        let is_resumed = self.recovery.pending().is_some();
        let request = InitRequest {
            name: self.name.clone(),
            recovery: self.recovery.begin()?,
            advertise: advertise.map(str::to_owned),
            pool: self.pool.clone(),
            workers_may: None,
            encrypted: false,
            trusted: self.trusted.clone(),
        };
        let answer = client.init(&request).await.inspect_err(|error| {
            if !is_resumed && matches!(error, ClientError::Refused(_)) {
                self.recovery.discard();
            }
        })?;
        // The answer has tokens for manual joins, which are never shown.
        for token in [answer.manager_token, answer.worker_token] {
            client.revoke_token(&token).await?;
        }
        Ok(())
    }

    /// The failure, if a pending key is not that of the existing cluster, which `overlayd init` may
    /// have created since. Only the node's backup has the public half, and it is not stored.
    pub(super) async fn key_mismatch(&self, client: &Client) -> Result<Option<Failure>, Failure> {
        let Some(file) = self.recovery.pending() else { return Ok(None) };
        let genesis = Backup::from_answer(&client.backup().await?)?.owner.genesis;
        if self.recovery.begin()?.eq_ignore_ascii_case(&BASE32_NOPAD.encode(&genesis.recovery.0)) {
            return Ok(None);
        }
        let cluster = escape_untrusted(&genesis.name);
        let failure = Failure::new(format!(
            "{} is not the recovery key of cluster {cluster}",
            file.display()
        ))
        .because_of("another command, such as `overlayd init`, has created that cluster")
        .hint(
            "keep the key that it wrote, and move this file away; to add hosts, name the \
                 manager with -H and omit --init",
        );
        Ok(Some(failure))
    }

    /// Reads the trusted ranges back, because an older agent and a rerun both ignore them.
    pub(super) async fn check_trusted(&self, client: &Client) -> Result<(), Failure> {
        let Some(wanted) = &self.trusted else { return Ok(()) };
        let trusted = client.status().await?.paths.and_then(|paths| paths.trusted);
        if trusted.as_ref() == Some(wanted) {
            return Ok(());
        }
        let current = trusted.as_deref().unwrap_or("every address");
        Err(Failure::new(format!("--trusted had no effect: the cluster trusts {current}")).hint(
            format!("run `overlayd cluster set trusted={wanted}`, which needs protocol level 7"),
        ))
    }
}

/// Returns the agent's own node and its cluster, and requires a manager.
pub(super) async fn manager(client: &Client) -> Result<(Cluster, Node), Failure> {
    let Status { cluster, node, .. } = client.status().await?;
    match cluster.zip(node) {
        Some((cluster, node)) if node.is_manager() => Ok((cluster, node)),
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
            format!("{host} is a member of another cluster, {}", escape_untrusted(&cluster.name))
        }
        (phase, _) => {
            format!("the agent on {host} cannot join in the phase `{}`", escape_untrusted(phase))
        }
    };
    Err(Failure::new(message).hint("to reuse the host, run `overlayd node leave` there"))
}

/// Waits until the manager reaches a new member.
pub(super) async fn reachable(client: &Client, host: &str, id: &str) -> Result<Node, Failure> {
    let what = format!("the manager to reach {host}");
    until(&what, SETTLE_TIMEOUT, async || alive(client, id).await).await.map_err(|cause| {
        let hint = "`overlayd test` finds blocked ports; then run this command again";
        wrap(format!("{host} has joined, but is unreachable"), cause, hint)
    })
}

/// The value of [`SSH_LABEL`]. It omits the user of `-H`, who is the default and differs between
/// operators.
pub(super) fn destination_label(client: &Client, destination: &SshUrl) -> String {
    let default_user = Manager::for_client(client).and_then(|manager| manager.url().user.clone());
    let mut destination = destination.clone();
    destination.user.take_if(|user| Some(&*user) == default_user.as_ref());
    destination.to_string()
}

/// Sets or removes a node's label.
pub(super) async fn set_label(
    client: &Client,
    node: &Node,
    key: &str,
    value: Option<String>,
) -> Result<(), Failure> {
    let add = value.into_iter().map(|value| (key.to_owned(), value)).collect();
    let request = NodeLabelsRequest { add, remove: [key.to_owned()].into() };
    client.label_node(&node.id, &request).await?;
    Ok(())
}
