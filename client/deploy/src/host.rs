//! A host of the cluster, on which one project is changed with `docker` and Docker Compose.

pub(crate) mod api_stdio;
mod api_tunnel;
mod compose_program;
pub(crate) mod containers;
mod cpu;
pub(crate) mod docker_error;
mod greeting;
mod inspect;
pub(crate) mod job_keys;
pub(crate) mod lease;
mod limits;
pub(crate) mod link;
pub(crate) mod listeners;
pub(crate) mod lock;
pub(crate) mod log_archive;
pub(crate) mod log_line;
mod log_position;
pub(crate) mod logs;
pub(crate) mod manager;
mod master;
pub(crate) mod mounts;
pub(crate) mod one_off;
pub(crate) mod operation;
#[cfg(test)]
mod operation_tests;
pub(crate) mod parking;
pub(crate) mod relay;
pub(crate) mod releases;
pub(crate) mod restart;
pub(crate) mod route;
pub(crate) mod script;
mod seeds;
pub(crate) mod shell;
pub(crate) mod ssh_config;
mod state;
mod stored_image;
pub(crate) mod swarm;
mod system;
pub(crate) mod transport;
pub(crate) mod tunnel;
mod volume_files;
#[cfg(test)]
mod volume_script_tests;
pub(crate) mod volumes;

use std::cell::OnceCell;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use api::error::{Failure, escape_untrusted};
use api::types::Node;
use tokio::sync::Mutex;

pub(crate) use self::compose_program::ComposeProgram;
pub(crate) use self::cpu::Cpu;
use self::lease::Lease;
use self::link::Connector;
use self::lock::{Claim, Refusal};
pub(crate) use self::log_position::LogPosition;
use self::operation::HostOperation;
pub use self::route::SshOptions;
use self::shell::{MAX_ATTEMPTS, Shell, failed, within};
pub(crate) use self::stored_image::StoredImage;
pub(crate) use self::system::System;
use crate::supervisor::with_progress;

const CHANGE_TIMEOUT: Duration = Duration::from_secs(180);
/// The slowest transfer of a change's input that its time limit allows for.
const MIN_BYTES_PER_SECOND: u64 = 32 << 10;

/// A connected host that has Docker and Compose.
pub(crate) struct Host {
    /// The node's name.
    pub(crate) name: String,
    pub(crate) is_manager: bool,
    pub(crate) shell: Shell,
    /// Held while the host receives an image, so that services which share one send it once.
    pub(crate) receiving: Mutex<()>,
    /// Held while containers are created or removed, because Compose must be given their number.
    scaling: Mutex<()>,
    pub(crate) project: String,
    pub(crate) compose: ComposeProgram,
    facts: Facts,
    shared: OnceCell<state::SharedState>,
    inaccessible: OnceCell<state::InaccessibleState>,
    pub(crate) lock_prefix: String,
    lock: OnceCell<Lease>,
}

/// What the preflight check learns about a host and its user.
#[derive(Clone, Debug)]
struct Facts {
    /// Whether scripts run as root, which can give copied files their owners.
    is_root: bool,
    /// The name of the user, or of the one who ran `sudo`.
    user: String,
    hostname: String,
    cpu: Cpu,
    home: String,
}

impl Host {
    /// Connects to a node, and checks that it has the programs that a deployment needs.
    pub(crate) async fn connect(
        connector: &Rc<Connector>,
        node: &Node,
        project: &str,
        ssh: &SshOptions,
    ) -> Result<Self, Failure> {
        let shell = route::node_shell(connector, node, ssh).await?;
        let (facts, compose) =
            tokio::join!(preflight(&shell), ComposeProgram::find(&shell, &node.name));
        let hint =
            "install Docker, awk, flock, tar and timeout there, and check that docker ps works";
        let facts = facts.map_err(failed(format!("cannot use Docker on {}", node.name), hint))?;
        Ok(Self {
            facts,
            compose: compose?,
            name: node.name.clone(),
            is_manager: node.is_manager(),
            shell,
            receiving: Mutex::default(),
            scaling: Mutex::default(),
            project: project.to_owned(),
            lock_prefix: api::compose::lock_prefix(&node.id, project),
            lock: OnceCell::new(),
            shared: OnceCell::new(),
            inaccessible: OnceCell::new(),
        })
    }

    /// The user that scripts run as and this node, as `USER@NODE`.
    pub(crate) fn login(&self) -> String {
        format!("{}@{}", self.facts.user, self.name)
    }

    /// Locks the project on this host until the host is dropped. Other commands see `owner`, the
    /// [`Self::login`] of the deploying host. With `awaits_lease`, it waits as long as the lock of
    /// a command whose connection was cut can last.
    pub(crate) async fn lock(&self, owner: &str, awaits_lease: bool) -> Result<(), Failure> {
        let Self { name, project, lock_prefix, .. } = self;
        let hint = format!("check that /tmp is writable there, and remove {lock_prefix}.*");
        let cannot = failed(format!("cannot lock {project} on {name}"), &hint);
        let mut claim = Claim::new(&self.shell, lock_prefix, owner).map_err(&cannot)?;
        if awaits_lease {
            claim.release_timeout += lock::LEASE;
        }
        if project == api::types::Project::STORE {
            claim.release_timeout += lock::STORE_TIMEOUT;
        }
        let lease = Lease::take(claim, self.is_manager).await.map_err(|refusal| match refusal {
            Refusal::Failed(error) => cannot(error),
            Refusal::Taken(holder) => Failure::new(format!(
                "another `overlayd up`, `rollout` or `down` of {project} is running on {name}"
            ))
            .because_of(format!("the lock is held by {holder}"))
            .hint(format!(
                "wait until it has finished, then run this command again; the lock of a command \
                 that has died expires within {} s",
                lock::LEASE.as_secs()
            )),
        })?;
        self.lock.get_or_init(|| lease);
        Ok(())
    }

    /// Returns a function that reports a script's error as "cannot ACTION on HOST".
    pub(crate) fn cannot(&self, action: &str) -> impl Fn(io::Error) -> Failure + use<> {
        let hint = "correct the cause, then run this command again";
        failed(format!("cannot {action} on {}", self.name), hint)
    }

    /// Runs an operation under the lock. It completes even if this process is killed. If the
    /// connection drops, it is run again once it has finished.
    pub(crate) async fn change(&self, operation: &HostOperation, input: &[u8]) -> io::Result<()> {
        self.change_slowly(Duration::ZERO, operation, input).await
    }

    /// As [`Self::change`], with `extra` added to the time limit, such as a stop's grace period.
    pub(crate) async fn change_slowly(
        &self,
        extra: Duration,
        operation: &HostOperation,
        input: &[u8],
    ) -> io::Result<()> {
        let lease = self.lock.get().ok_or_else(|| io::Error::other(lock::NOT_HELD))?;
        let transfer = Duration::from_secs(input.len() as u64 / MIN_BYTES_PER_SECOND);
        let limit = (CHANGE_TIMEOUT + transfer).saturating_add(extra);
        lease.allow_for(limit);
        let mut attempts = 1..MAX_ATTEMPTS;
        loop {
            let tenure = lease.tenure().await?;
            let generation = self.shell.link.generation();
            let locked = HostOperation::UnderLock {
                prefix: self.lock_prefix.clone(),
                marker: tenure.marker.clone(),
                limit_seconds: limit.as_secs(),
                operation: Box::new(operation.clone()),
            };
            let run = async {
                let process = self.shell.open(&locked).await?;
                // The host enforces the limit, so that the script does not overlap the next one.
                within(limit.saturating_add(lock::LEASE), process.finish(input)).await
            };
            let what = || self.shell.describe(operation);
            let Err(error) = Box::pin(with_progress(what, run)).await else { return Ok(()) };
            let is_interrupted = error.to_string().ends_with(lock::NOT_HELD)
                || Box::pin(self.shell.link.recover(&error, generation)).await?;
            if !is_interrupted || attempts.next().is_none() {
                return Err(error);
            }
            lease.end(&tenure);
        }
    }

    /// The same connection for another project, without a lock.
    pub(crate) fn for_project(&self, node: &Node, project: &str) -> Self {
        Self {
            name: self.name.clone(),
            is_manager: self.is_manager,
            shell: self.shell.clone(),
            receiving: Mutex::default(),
            scaling: Mutex::default(),
            project: project.to_owned(),
            compose: self.compose.clone(),
            facts: self.facts.clone(),
            shared: self.shared.clone(),
            inaccessible: self.inaccessible.clone(),
            lock_prefix: api::compose::lock_prefix(&node.id, project),
            lock: OnceCell::default(),
        }
    }

    /// Whether the host was reached at its advertised address from outside of the cluster.
    pub(crate) fn is_guessed(&self) -> bool {
        self.shell.link.is_guessed()
    }

    /// The output of `uname -m`.
    pub(crate) fn machine(&self) -> &str {
        &self.facts.cpu.machine
    }

    pub(crate) fn cpu(&self) -> &Cpu {
        &self.facts.cpu
    }
}

async fn preflight(shell: &Shell) -> io::Result<Facts> {
    let output = shell.query(&HostOperation::Preflight).await?;
    match output.lines().collect::<Vec<_>>()[..] {
        [uid, user, hostname, machine, home, ref handlers @ ..] if home.starts_with('/') => {
            Ok(Facts {
                is_root: uid == "0",
                user: escape_untrusted(if user.is_empty() { uid } else { user }),
                hostname: escape_untrusted(hostname),
                cpu: Cpu::new(machine, handlers),
                home: home.to_owned(),
            })
        }
        _ => Err(io::Error::other("the user has no home directory")),
    }
}

#[cfg(test)]
impl Host {
    /// Returns an unlocked host whose scripts run in the local shell.
    pub(crate) fn stub(name: &str, is_manager: bool) -> Self {
        let [user, hostname, home] = Default::default();
        Self {
            name: name.to_owned(),
            is_manager,
            shell: Shell::local(),
            receiving: Mutex::default(),
            scaling: Mutex::default(),
            project: String::new(),
            compose: ComposeProgram::default(),
            facts: Facts { is_root: false, user, hostname, cpu: Cpu::default(), home },
            lock_prefix: String::new(),
            lock: OnceCell::new(),
            shared: OnceCell::new(),
            inaccessible: OnceCell::new(),
        }
    }

    /// Gives a stub another shell and CPU.
    pub(crate) fn with_machine(mut self, shell: Shell, cpu: Cpu) -> Self {
        self.shell = shell;
        self.facts.cpu = cpu;
        self
    }
}

#[cfg(test)]
mod tests;
