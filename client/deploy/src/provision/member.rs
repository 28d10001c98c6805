//! A member to upgrade, and the previous binary that it keeps until its new agent has stayed healthy.

use std::io;
use std::rc::Rc;

use api::error::{Failure, escape_untrusted};
use api::types::{Node, Problem, Status};

use super::machine::Machine;
use super::membership;
use super::version::Version;
use crate::host::SshOptions;
use crate::host::link::Connector;
use crate::host::operation::HostOperation;
use crate::host::route::{node_shell, without_alias};
use crate::run::fleet::is_down;

/// A member, as it was before the first change.
pub(super) struct Member<'a> {
    pub(super) node: &'a Node,
    pub(super) machine: Machine,
    /// The version of its agent, or `None` if that is down.
    pub(super) version: Option<Version>,
    /// `None` if its agent is down.
    pub(super) status: Option<Status>,
    /// Whether an earlier run has upgraded it, and has not seen it stay healthy.
    pub(super) is_unconfirmed: bool,
    /// The cluster's protocol level.
    level: u16,
}

impl<'a> Member<'a> {
    pub(super) async fn inspect(
        connector: &Rc<Connector>,
        node: &'a Node,
        ssh: &SshOptions,
        level: u16,
    ) -> Result<Self, Failure> {
        let first = Self::inspect_at(connector, node, node, ssh, level).await;
        match without_alias(node, ssh).filter(|_| first.is_err()) {
            Some(route) => Self::inspect_at(connector, node, &route, ssh, level).await.or(first),
            None => first,
        }
    }

    /// Inspects `node` at the destinations of `route`.
    async fn inspect_at(
        connector: &Rc<Connector>,
        node: &'a Node,
        route: &Node,
        ssh: &SshOptions,
        level: u16,
    ) -> Result<Self, Failure> {
        let name = &node.name;
        let shell = node_shell(connector, route, ssh).await.map_err(|failure| {
            if is_down(node) {
                failure.hint(format!("the agent on {name} does not respond; start the host, or add --skip-host {name}"))
            } else {
                failure
            }
        })?;
        let machine = Machine::inspect(name, shell).await?;
        let status = match machine.status().await {
            Ok(_) => membership::settled_status(&machine).await.ok(),
            Err(_) => None,
        };
        let may_be_node = match &status {
            Some(status) => status.node.as_ref().is_some_and(|found| found.id == node.id),
            None => machine.has_data,
        };
        if !may_be_node {
            return Err(Failure::new(format!("the SSH destination of {name} is not that node"))
                .hint(format!("add --ssh-host {name}=DESTINATION or --skip-host {name}")));
        }
        let mut member =
            Self { node, machine, version: None, status: None, is_unconfirmed: false, level };
        let Some(status) = status else { return Ok(member) };
        let version = Version::parse(&status.version).ok_or_else(|| {
            Failure::new(format!(
                "{name} has the invalid version {}",
                escape_untrusted(&status.version)
            ))
            .hint(format!("upgrade it manually, and add --skip-host {name}"))
        })?;
        member.version = Some(version);
        member.status = Some(status);
        member.is_unconfirmed = member.previous_version().await?.is_some();
        Ok(member)
    }

    pub(super) fn problems(&self) -> &[Problem] {
        self.status.as_ref().map_or(&[], |status| &status.problems)
    }

    /// Whether its agent runs `version`, and would also do so after a restart.
    pub(super) fn has(&self, version: &Version) -> bool {
        let installed = self.machine.installed.as_ref();
        self.version.as_ref() == Some(version) && installed.is_none_or(|found| found >= version)
    }

    /// Whether its agent responds with the version that it had at the start.
    pub(super) async fn runs_same_version(&self) -> bool {
        self.machine
            .status()
            .await
            .is_ok_and(|status| Version::parse(&status.version) == self.version)
    }

    pub(super) async fn keep_previous(&self, target: &Version) -> Result<(), Failure> {
        let keep = HostOperation::KeepPrevious { level: self.level, target: target.to_string() };
        let kept = self.machine.query(keep).await;
        kept.map(drop).map_err(self.cannot("keep"))
    }

    /// The version of the previous binary, if the host has one.
    pub(super) async fn previous_version(&self) -> Result<Option<Version>, Failure> {
        let describe = HostOperation::DescribePrevious { level: self.level };
        let output = self.machine.query(describe).await.map_err(self.cannot("look for"))?;
        Ok(output.split_whitespace().nth(1).and_then(Version::parse))
    }

    pub(super) async fn restore_previous(&self) -> Result<(), Failure> {
        let restore = HostOperation::RestorePrevious { level: self.level };
        self.machine
            .change(restore, || Ok(tokio::io::empty()))
            .await
            .map_err(self.cannot("restore"))
    }

    pub(super) async fn discard_previous(&self) -> Result<(), Failure> {
        let discard = HostOperation::DiscardPrevious { level: self.level };
        self.machine.query(discard).await.map(drop).map_err(self.cannot("delete"))
    }

    fn cannot(&self, verb: &str) -> impl Fn(io::Error) -> Failure {
        let message = format!("cannot {verb} the previous binary on {}", self.node.name);
        move |error| Failure::new(message.clone()).because(&error)
    }
}
