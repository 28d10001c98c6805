//! `overlayd teardown`: removes overlayd's processes, kernel objects and runtime files from this
//! host. It needs no working agent.

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use agent::dockerd;
use anyhow::Context;
use api::client::API_SOCKET;
use api::error::{Chain, Failure, escape_untrusted};
use api::text::some_of;
use client::terminal::output::{Io, count};
use config::{Config, Flags};
use keeper::FileId;
use keeper::paths::allow_missing;
use overlay::NetnsKey;
use overlay::kernel::Kernel;
use plugins::PendingDetach;
use sandbox::ENDPOINT_VARIABLE;

use super::processes;

/// Arguments of `overlayd teardown`.
#[derive(Debug, Default, clap::Args)]
pub struct TeardownArgs {
    /// The agent's configuration file [default: /etc/overlayd/config.yaml]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// The agent's data directory [default: /var/lib/overlayd]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// The agent's run directory [default: /run/overlayd]
    #[arg(long, value_name = "DIR")]
    run_dir: Option<PathBuf>,
    /// Also delete this node's identity and records; the host can then only join as a new node. It
    /// refuses while the host has secrets
    #[arg(long)]
    purge: bool,
}

impl TeardownArgs {
    /// The arguments for tearing down the agent that the default configuration file describes.
    pub(crate) fn of_installed_agent(purge: bool) -> Self {
        Self { purge, ..Self::default() }
    }

    pub(crate) fn load_config(&self) -> anyhow::Result<Config> {
        Ok(Config::load(Flags {
            config: self.config.clone(),
            data_dir: self.data_dir.clone(),
            run_dir: self.run_dir.clone(),
            ..Flags::default()
        })?)
    }
}

/// Fails if a directory that `is_checked` has secrets. No command could reach them after a purge.
pub(crate) fn refuse_secrets(config: &Config, is_checked: fn(&Path) -> bool) -> anyhow::Result<()> {
    let shared = agent::shared_directory(&config.data_dir);
    let mut found = agent::secret_directories(&shared)
        .with_context(|| format!("cannot look for secrets in {}", shared.display()))?;
    found.retain(|path| is_checked(path));
    if found.is_empty() {
        return Ok(());
    }
    let paths = found.iter().map(|path| escape_untrusted(&path.to_string_lossy()));
    Err(Failure::new("this host still has secrets, so nothing was removed")
        .because_of(format!("they are in {}", some_of(&Vec::from_iter(paths))))
        .hint(format!(
            "with this agent running, run `overlayd node retire NODE` on another manager, which \
             moves them; to keep them here, rename {shared} until the purge is done; if you need \
             none of them, delete them with `find {shared}/state/overlayd -mindepth 3 -maxdepth 3 \
             ! -name data -exec rm -r {{}} +`",
            shared = shared.display()
        ))
        .into())
}

pub(crate) async fn teardown(args: TeardownArgs, io: &mut Io<'_>) -> anyhow::Result<u8> {
    if !rustix::process::geteuid().is_root() {
        return Err(Failure::new("teardown must run as root")
            .because_of("it removes network interfaces and namespaces")
            .hint("use sudo")
            .into());
    }
    let config = args.load_config()?;
    if args.purge {
        refuse_secrets(&config, |_| true)?;
    }
    let (removed, kept) = host(&config).await?;
    io.explain(&format!("Removed {}.\n", count(removed, "kernel object")))?;
    for kept in kept {
        io.explain(&format!("{kept}\n"))?;
    }
    if args.purge {
        agent::backup::remove_copies(&config.data_dir)
            .with_context(|| format!("cannot empty {}", config.data_dir.display()))?;
        remove_files(&config.data_dir, &DATA_FILES)?;
        io.explain(&format!("Deleted the node identity in {}.\n", config.data_dir.display()))?;
        let shared = agent::shared_directory(&config.data_dir);
        if shared.exists() {
            io.explain(&format!(
                "{} stays. It may have the data of relative mounts. Delete it once you need none.\n",
                shared.display()
            ))?;
        }
        let recovery = config.data_dir.join("recovery.key");
        if recovery.exists() {
            io.explain(&format!(
                "The cluster's recovery key is still in {}.\n",
                recovery.display()
            ))?;
        }
    }
    Ok(0)
}

/// Stops the keeper and the programs of `overlayd run`, then removes the kernel objects and
/// overlayd's files in the run directory. Returns the number of kernel objects, and a note for each
/// network that Docker still has.
async fn host(config: &Config) -> anyhow::Result<(usize, Vec<String>)> {
    let run_dir = config.run_dir.as_path();
    // Kernel objects may remain in the host's namespace even if the run directory is gone.
    fs::create_dir_all(run_dir).with_context(|| format!("cannot use {}", run_dir.display()))?;
    let _lock = lock(run_dir)?;
    let kernel = Kernel::new(run_dir).context("cannot open this host's network namespace")?;
    end_commands(&kernel).context("cannot stop the programs started by `overlayd run`")?;
    let kept = match &config.docker_plugin() {
        Some(plugin) => {
            keeper::server::with_plugin(plugin, run_dir, async {
                dockerd::withdraw(&config.docker.socket).await
            })
            .await
        }
        None => Vec::new(),
    };
    keeper::client::stop(run_dir).await.context("cannot stop the keeper")?;
    let filters = fastpath::remove(&kernel).await;
    let report = kernel.teardown().await.context("cannot list overlayd's kernel objects")?;
    let (accepts, mut failed) = firewall::remove(run_dir).await;
    failed.extend(report.failed.iter().map(|error| Chain(error).to_string()));
    failed.extend(filters.as_ref().err().map(|error| Chain(error).to_string()));
    if !failed.is_empty() {
        let mut failure =
            Failure::new(format!("{} could not be removed", count(failed.len(), "object")))
                .hint("run the command again, or reboot to clear all kernel objects");
        failure.causes.extend(failed);
        return Err(failure.into());
    }
    PendingDetach::forget_all(run_dir)
        .context("cannot remove the plugins' records of pending detaches")?;
    dockerd::PendingChanges::new(&config.data_dir, run_dir)
        .forget_all()
        .context("cannot remove the records of pending changes to containers")?;
    sandbox::forget_checks(run_dir).context("cannot remove the sockets of `overlayd run`")?;
    keeper::discovery::remove_files(run_dir).context("cannot remove the discovery sockets")?;
    keeper::server::remove_learned_addresses(run_dir)
        .context("cannot remove the saved addresses of allow_to names")?;
    remove_files(run_dir, &RUN_FILES)?;
    Ok((report.done + accepts + filters.unwrap_or_default(), kept))
}

/// Stops the programs of `overlayd run` and their descendants. An environment variable
/// distinguishes them from other processes in attached namespaces.
fn end_commands(kernel: &Kernel) -> io::Result<()> {
    let mut sandboxes = BTreeSet::new();
    for key in kernel.mounts().list()? {
        let NetnsKey::Sandbox(_) = key else { continue };
        let path = kernel.mounts().path(&key).map_err(io::Error::other)?;
        sandboxes.extend(FileId::of(&path).ok());
    }
    let mut commands = processes::inside(&sandboxes)?;
    commands.retain(|process| process.has_variable(ENDPOINT_VARIABLE));
    processes::end(&commands, STOP_TIMEOUT)
}

/// Takes the agent's lock, so that teardown and an agent never run at the same time.
fn lock(run_dir: &Path) -> anyhow::Result<File> {
    let path = run_dir.join("lock");
    let unusable = || format!("cannot use {}", path.display());
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(false).mode(0o600);
    let lock = options.open(&path).with_context(unusable)?;
    match lock.try_lock() {
        Ok(()) => Ok(lock),
        Err(TryLockError::Error(error)) => Err(error).with_context(unusable),
        Err(TryLockError::WouldBlock) => Err(Failure::new("an agent is running on this host")
            .because_of(format!("it holds {}", path.display()))
            .hint("stop it first: `systemctl stop overlayd`, or Ctrl-C in its terminal")
            .into()),
    }
}

/// Removes these files, and the directory if it is then empty. A wrong path therefore deletes no
/// unrelated files.
fn remove_files(dir: &Path, names: &[&str]) -> anyhow::Result<()> {
    for name in names {
        let path = dir.join(name);
        allow_missing(fs::remove_file(&path))
            .with_context(|| format!("cannot remove {}", path.display()))?;
    }
    // The directory stays if it has other files or is in use.
    let _ = fs::remove_dir(dir);
    Ok(())
}

/// How long a program has to exit after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);
/// The files that the agent and the keeper create in the run directory.
const RUN_FILES: [&str; 19] = [
    API_SOCKET,
    "hub-endpoints",
    "keeper.sock",
    "last-addresses",
    "keeper.lock",
    "keeper.log",
    firewall::FIREWALLD_FILE,
    "own-log",
    "path-mtus",
    "provisional",
    "tunnel-endpoints",
    "unreachable",
    // These temporary files remain if a process is killed while it replaces a file.
    "hub-endpoints.new",
    "last-addresses.new",
    "path-mtus.new",
    "provisional.new",
    "tunnel-endpoints.new",
    "unreachable.new",
    "lock",
];
/// The files that the agent creates in the data directory. The recovery key is not listed, because
/// it belongs to the cluster.
const DATA_FILES: [&str; 23] = [
    "passport",
    "passport.left",
    "advertise",
    "underlay",
    "cluster.redb",
    "events",
    "events.new",
    "local",
    "local.damaged",
    "local.redb",
    "local.redb.damaged",
    "local.redb.migrated",
    "node.key",
    "seal.key",
    "tunnel.key",
    "tunnel.time",
    "hub.time",
    "docker.seen",
    "replica-addresses",
    "replica-addresses.new",
    "reserve",
    "restored",
    "lock",
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn teardown_is_refused_while_an_agent_runs() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let agents = lock(dir.path()).expect("free");
        let error = lock(dir.path()).expect_err("held");
        assert!(error.to_string().starts_with("an agent is running on this host"), "{error}");
        drop(agents);
        lock(dir.path()).expect("free again");
    }

    #[test]
    fn unknown_files_are_kept() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let run_dir = dir.path().join("run");
        fs::create_dir(&run_dir).expect("writable");
        for name in [API_SOCKET, "last-addresses.new", "mine"] {
            fs::write(run_dir.join(name), "").expect("writable");
        }
        remove_files(&run_dir, &RUN_FILES).expect("ours");
        assert!(run_dir.join("mine").exists() && !run_dir.join("api.sock").exists());

        fs::remove_file(run_dir.join("mine")).expect("ours");
        remove_files(&run_dir, &RUN_FILES).expect("ours");
        assert!(!run_dir.exists());
    }
}
