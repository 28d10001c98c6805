//! Joins a host with a token of its own.
//!
//! A host reports its node's ID itself, and must not become another node's SSH destination. The
//! ID is therefore trusted only if it was no member before the join. While a join is unfinished, a
//! label of the manager has the token's ID and a digest of those members, for a rerun.

use std::collections::BTreeSet;

use api::client::Client;
use api::error::Failure;
use api::types::{Node, TokenRequest};
use codes::ErrorCode;
use data_encoding::HEXLOWER;
use ring::digest::{SHA256, digest};

use super::machine::Machine;
use super::membership::{self, destination_label, node_id, set_label, settled_status};
use crate::host::manager::SshUrl;
use crate::host::operation::HostOperation;
use crate::host::route::SSH_LABEL;
use crate::output::Output;

const TOKEN_SECONDS: u64 = 10 * 60;

/// The join of one host whose agent runs.
pub(super) struct Join<'a> {
    pub(super) client: &'a Client,
    pub(super) machine: &'a Machine,
    pub(super) destination: &'a SshUrl,
    pub(super) role: &'a str,
    pub(super) advertise: Option<&'a str>,
}

impl Join<'_> {
    /// Does what an earlier run has left, up to the node's [`SSH_LABEL`].
    pub(super) async fn run(&self, output: Output<'_>) -> Result<(), Failure> {
        let client = self.client;
        let host = &self.machine.name;
        let (cluster, manager) = membership::manager(client).await?;
        let unfinished = manager.labels.get(&self.label()).and_then(|value| value.split_once(','));
        if let Some((token, _)) = unfinished {
            self.revoke(token).await?;
        }
        let reported = node_id(host, settled_status(self.machine).await?, Some(&cluster.id))?;
        let mut members: BTreeSet<_> =
            client.nodes().await?.into_iter().map(|node| node.id).collect();
        let (is_trusted, id) = match reported.clone() {
            Some(id) => {
                members.remove(&id);
                (unfinished.is_some_and(|(_, before)| before == short_digest(&members)), id)
            }
            None => {
                output.explain(&format!("{host}: joining"));
                let id = self.use_token(&cluster.id, &manager, &members).await?;
                (!members.contains(&id), id)
            }
        };

        let node = membership::reachable(client, host, &id).await?;
        let Node { name, role, .. } = &node;
        let url = destination_label(client, self.destination);
        if is_trusted {
            set_label(client, &node, SSH_LABEL, Some(url)).await?;
        } else if node.labels.get(SSH_LABEL) != Some(&url) {
            output.notice(&format!(
                "to log in to {name} at this destination from now on, run \
                 `overlayd node update {name} --label-add {SSH_LABEL}={url}`"
            ));
        }
        set_label(client, &manager, &self.label(), None).await?;
        if self.role == "manager" && role != self.role {
            return Err(Failure::new(format!("{name} is already a {role}, and keeps that role"))
                .because_of("a host's claim to be a member is not enough to promote that member")
                .hint(format!("run `overlayd node promote {name}`")));
        }
        output.answer(&match reported {
            None => format!("{name} joined cluster {} as a {role}", cluster.name),
            Some(_) => format!("{name} is already a {role} of cluster {}", cluster.name),
        });
        Ok(())
    }

    /// Runs `overlayd join`, and returns the ID that the host reports.
    async fn use_token(
        &self,
        cluster_id: &str,
        manager: &Node,
        members: &BTreeSet<String>,
    ) -> Result<String, Failure> {
        let Self { client, machine, role, advertise, .. } = *self;
        let request = TokenRequest {
            role: Some(role.into()),
            ttl_seconds: Some(TOKEN_SECONDS),
            uses: Some(1),
        };
        let minted = client.create_token(&request).await?;
        let unfinished = format!("{},{}", minted.token.id, short_digest(members));
        set_label(client, manager, &self.label(), Some(unfinished)).await?;

        let peers = manager.address.as_deref().unwrap_or_default().replace(' ', "");
        let join =
            HostOperation::Join { peers: peers.clone(), advertise: advertise.map(str::to_owned) };
        let result = machine.change(join, || Ok(minted.secret.as_bytes())).await;
        self.revoke(&minted.token.id).await?;
        // The status decides, because a join that is repeated after a lost connection fails.
        if let Some(id) = node_id(&machine.name, settled_status(machine).await?, Some(cluster_id))?
        {
            return Ok(id);
        }
        set_label(client, manager, &self.label(), None).await?;
        let mut failure = Failure::new(format!("{} could not join through {peers}", machine.name));
        failure.causes.extend(result.err().map(|error| error.to_string()));
        Err(failure.hint("correct the cause, then run this command again"))
    }

    async fn revoke(&self, token: &str) -> Result<(), Failure> {
        match self.client.revoke_token(token).await {
            Err(error) if !error.has_code(ErrorCode::UnknownToken) => Err(error.into()),
            _ => Ok(()),
        }
    }

    /// The key of the manager's label for this join.
    fn label(&self) -> String {
        format!("overlayd.joining.{}", short_digest([&self.destination.to_string()]))
    }
}

fn short_digest<'a>(parts: impl IntoIterator<Item = &'a String>) -> String {
    let text: String = parts.into_iter().map(String::as_str).collect();
    HEXLOWER.encode(&digest(&SHA256, text.as_bytes()).as_ref()[..16])
}
