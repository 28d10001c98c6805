//! `overlayd node add`: checks hosts, installs overlayd on them, and makes them members.

use std::rc::Rc;

use api::client::Client;
use api::error::Failure;
use api::types::{Cluster, Status};

use super::artifact::Artifact;
use super::eligibility;
use super::host_key::{HostKeyPolicy, log_in};
use super::join::Join;
use super::machine::Machine;
use super::membership::{self, NewCluster, node_id, settled_status};
use super::source::Source;
use super::version::Version;
use crate::host::link::Connector;
use crate::host::manager::{Manager, SshUrl};
use crate::host::operation::HostOperation;
use crate::host::route::SSH_LABEL;
use crate::host::shell::failed;
use crate::host::{ComposeProgram, SshOptions, System};
use crate::output::{Output, combine};
use crate::supervisor::supervise;

/// What `overlayd node add` does.
pub struct AddOptions<'a> {
    /// The hosts, in the order in which they join.
    pub hosts: Vec<NewHost>,
    /// The cluster to create on the first host.
    pub init: Option<NewCluster<'a>>,
    /// The directory or URL of a release. The default is the manager's binary.
    pub release: Option<String>,
    /// The role of the hosts that join: `worker` or `manager`.
    pub role: String,
    /// Which new host keys are accepted.
    pub host_keys: HostKeyPolicy<'a>,
    /// How to reach the hosts.
    pub ssh: SshOptions,
}

/// A host to add.
#[derive(Debug)]
pub struct NewHost {
    /// Where to log in.
    pub destination: SshUrl,
    /// The addresses or interfaces that it advertises. The default is the agent's setting.
    pub advertise: Option<String>,
}

/// A host that has passed the checks.
struct Candidate<'a> {
    host: &'a NewHost,
    machine: Machine,
    /// `None` if no agent runs.
    status: Option<Status>,
    /// `None` if there is nothing to install.
    artifact: Option<Rc<Artifact>>,
}

/// Adds hosts to the cluster of `client`, or to a new one.
///
/// # Errors
/// A check fails, and no host is changed. Or a step fails, and the later hosts are unchanged.
pub async fn add_nodes(
    client: &Client,
    options: &AddOptions<'_>,
    output: Output<'_>,
) -> Result<(), Failure> {
    let command = async {
        let candidates = Box::pin(check(client, options, output)).await?;
        let mut candidates = candidates.iter();
        let mut client = client.clone();
        if let Some(init) = &options.init
            && let Some(first) = candidates.next()
        {
            first.prepare(output).await?;
            // Only a new login has the user's new groups.
            client = as_manager(first.host, options).client(client.socket().to_owned());
            first.create_cluster(&client, init, output).await?;
        }
        for candidate in candidates {
            candidate.prepare(output).await?;
            let Candidate { host: NewHost { destination, advertise }, machine, .. } = candidate;
            let client = &client;
            let role = &*options.role;
            let advertise = advertise.as_deref();
            Join { client, machine, destination, role, advertise }.run(output).await?;
        }
        Ok(())
    };
    supervise(output, command).await
}

/// Checks all hosts, and gets their files.
async fn check<'a>(
    client: &Client,
    options: &'a AddOptions<'_>,
    output: Output<'_>,
) -> Result<Vec<Candidate<'a>>, Failure> {
    let connector = Connector::new(Rc::new(System));
    let mut ssh = options.ssh.clone();
    let mut source = Source::open(options.release.as_deref(), client, &connector, &ssh).await?;
    let inspect = async |host: &'a NewHost, ssh: &SshOptions| {
        let name = &host.destination.host;
        output.explain(&format!("{name}: checking"));
        let shell = log_in(&connector, &host.destination, ssh, &options.host_keys).await?;
        Candidate::inspect(host, Machine::inspect(name, shell).await?).await
    };

    let mut hosts = options.hosts.iter();
    let mut candidates = Vec::new();
    let mut failures = Vec::new();
    let cluster = if let Some(init) = &options.init
        && let Some(first) = hosts.next()
    {
        ssh.manager = None;
        candidates.push(inspect(first, &ssh).await?);
        ssh.manager = Some(as_manager(first, options));
        candidates[0].created_cluster(init)?
    } else {
        Some(membership::manager(client).await?.0)
    };
    for host in hosts {
        match inspect(host, &ssh).await {
            Ok(candidate) => candidates.push(candidate),
            Err(failure) => failures.push(failure),
        }
    }
    let cluster_id = cluster.as_ref().map(|cluster| &*cluster.id);
    failures.extend(candidates.iter().filter_map(|candidate| {
        node_id(&candidate.machine.name, candidate.status.clone()?, cluster_id).err()
    }));
    combine(failures)?;
    if let Some(cluster) = &cluster {
        eligibility::check_cluster(&source.version, cluster)?;
    }

    for candidate in &mut candidates {
        let running = candidate.status.as_ref().and_then(|status| Version::parse(&status.version));
        if !candidate.is_member() && running.is_none_or(|running| running < source.version) {
            if let Some(status) = &candidate.status {
                eligibility::check_agent(&source.version, &candidate.machine.name, status)?;
            }
            candidate.artifact = Some(source.artifact(&candidate.machine).await?);
        }
    }
    Ok(candidates)
}

fn as_manager(host: &NewHost, options: &AddOptions<'_>) -> Manager {
    Manager::new(host.destination.clone(), options.ssh.config.clone())
}

impl<'a> Candidate<'a> {
    async fn inspect(host: &'a NewHost, machine: Machine) -> Result<Self, Failure> {
        let name = &machine.name;
        let cannot = failed(format!("cannot use Docker on {name}"), "install and start it there");
        machine.query(HostOperation::CheckDocker).await.map_err(cannot)?;
        ComposeProgram::find(&machine.shell, name).await?.check_can_create(name)?;
        let status = match machine.status().await {
            Ok(_) => Some(settled_status(&machine).await?),
            Err(error) if machine.has_data => {
                return Err(Failure::new(format!("{name} may be a member of another cluster"))
                    .because_of("it has data in /var/lib/overlayd, and no agent responds")
                    .because(&error)
                    .hint("start the agent there, or delete that directory to discard the node"));
            }
            Err(_) => None,
        };
        Ok(Self { host, machine, status, artifact: None })
    }

    fn is_member(&self) -> bool {
        self.status.as_ref().is_some_and(|status| status.cluster.is_some())
    }

    /// Returns the cluster that an earlier run has created here. If there is none, checks that a
    /// recovery key can be saved.
    fn created_cluster(&self, init: &NewCluster<'_>) -> Result<Option<Cluster>, Failure> {
        match self.status.clone().and_then(|status| status.cluster.zip(status.node)) {
            Some((cluster, node)) => Ok(init.is_created(&cluster, &node).then_some(cluster)),
            None => init.recovery.check().map(|()| None),
        }
    }

    /// Installs overlayd, and checks that the host can run its networks.
    async fn prepare(&self, output: Output<'_>) -> Result<(), Failure> {
        let machine = &self.machine;
        let name = &self.machine.name;
        if let Some(artifact) = &self.artifact {
            artifact.install(machine, output).await?;
        }
        let hint = "add the user to the groups overlayd and docker, then run this command again";
        let cannot = failed(format!("cannot change the user's groups on {name}"), hint);
        for group in machine.query(HostOperation::AddGroups).await.map_err(cannot)?.lines().take(2)
        {
            output.explain(&format!("{name}: added the user to the group {group}"));
        }
        if !self.is_member() {
            settled_status(machine).await?;
            output.explain(&format!("{name}: running overlayd doctor"));
            let hint = "correct them, then run this command again";
            let cannot = failed(format!("`overlayd doctor` found problems on {name}"), hint);
            machine.query(HostOperation::Doctor).await.map_err(cannot)?;
        }
        Ok(())
    }

    async fn create_cluster(
        &self,
        client: &Client,
        init: &NewCluster<'_>,
        output: Output<'_>,
    ) -> Result<(), Failure> {
        let mismatch = if self.is_member() { init.key_mismatch(client).await } else { Ok(None) };
        let result = match mismatch {
            Ok(Some(mismatch)) => return Err(mismatch),
            Ok(None) => self.finish_cluster(client, init, output).await,
            Err(failure) => Err(failure),
        };
        if let Some(file) = init.recovery.pending() {
            output.notice(&format!(
                "keep {}, and run this command again: it may be the only recovery key",
                file.display()
            ));
        }
        result
    }

    /// Does those steps of the creation that no earlier run has done.
    async fn finish_cluster(
        &self,
        client: &Client,
        init: &NewCluster<'_>,
        output: Output<'_>,
    ) -> Result<(), Failure> {
        let NewHost { destination, advertise } = self.host;
        if !self.is_member() {
            node_id(&self.machine.name, client.status().await?, None)?;
            output.explain(&format!("{}: creating the cluster", self.machine.name));
            init.create(client, advertise.as_deref()).await?;
        }
        let (cluster, node) = membership::manager(client).await?;
        // A rerun recognises the cluster by the pending key or by this label, so they overlap.
        if !node.labels.contains_key(SSH_LABEL) {
            let url = membership::destination_label(client, destination);
            membership::set_label(client, &node, SSH_LABEL, Some(url)).await?;
        }
        let event = if self.is_member() { "is already a manager of" } else { "created" };
        output.answer(&format!("{} {event} cluster {}", node.name, cluster.name));
        if init.recovery.pending().is_some() {
            output.explain(&format!(
                "The recovery key is in {}. Store it offline: it overrides every manager.",
                init.recovery.finish(&cluster.id)?.display()
            ));
        }
        output.explain(&format!("To use the cluster: export OVERLAYD_HOST={destination}"));
        init.check_trusted(client).await
    }
}

#[cfg(test)]
mod tests;
