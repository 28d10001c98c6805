//! The manager of `-H`. One SSH connection carries its API, its scripts and the logins to the hosts
//! behind it. The connection is opened at its first use, and again after it drops.

mod choice;
mod url;

use std::ffi::OsString;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;

pub use self::url::SshUrl;
use super::limits::within;
use super::master::{Askpass, Master};
use super::ssh_config;

/// Shorter than a request's deadline, so that the error names the login.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(45);
/// How long all users of the connection share the error of one login.
const LOGIN_BACKOFF: Duration = Duration::from_secs(1);

/// A manager that is reached over SSH. Clones share the connection.
#[derive(Clone, Debug)]
pub struct Manager(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    url: SshUrl,
    /// The flags that select the configuration file.
    config_flags: Vec<OsString>,
    /// It is locked during a login.
    connection: Mutex<Connection>,
    was_reached: AtomicBool,
}

#[derive(Debug, Default)]
enum Connection {
    #[default]
    Closed,
    Open(Arc<Master>),
    Failed {
        error: String,
        at: Instant,
    },
}

impl Manager {
    /// Does not connect yet. `ssh` reads `ssh_config` instead of `~/.ssh/config`.
    pub fn new(url: SshUrl, ssh_config: Option<PathBuf>) -> Self {
        let config_flags = ssh_config::flags(ssh_config.as_deref());
        let (connection, was_reached) = Default::default();
        Self(Arc::new(Shared { url, config_flags, connection, was_reached }))
    }

    /// The manager's destination.
    pub fn url(&self) -> &SshUrl {
        &self.0.url
    }

    /// The flags with which `ssh` reaches another host through this connection.
    pub(crate) async fn jump_flags(&self) -> io::Result<Vec<OsString>> {
        Ok(self.master().await?.jump_flags())
    }

    /// Whether a login has ever succeeded.
    pub(super) fn was_reached(&self) -> bool {
        self.0.was_reached.load(Ordering::Relaxed)
    }

    /// Returns the open connection, or logs in.
    pub(super) async fn master(&self) -> io::Result<Arc<Master>> {
        let mut connection = self.0.connection.lock().await;
        match &*connection {
            Connection::Open(master) if master.is_open().await => return Ok(master.clone()),
            Connection::Failed { error, at } if at.elapsed() < LOGIN_BACKOFF => {
                return Err(io::Error::new(io::ErrorKind::ConnectionAborted, error.clone()));
            }
            _ => {}
        }
        let SshUrl { user, host, port } = self.url();
        let mut flags = self.0.config_flags.clone();
        flags.extend(user.iter().flat_map(|user| ["-l".into(), user.into()]));
        flags.extend(port.iter().flat_map(|port| ["-p".into(), port.to_string().into()]));
        let login = within(LOGIN_TIMEOUT, async {
            match Master::borrow(&flags, host).await {
                Some(master) => Ok(master),
                None => Master::open(&flags, host, Askpass::Never).await,
            }
        });
        let master = login.await.map(Arc::new);
        self.0.was_reached.fetch_or(master.is_ok(), Ordering::Relaxed);
        *connection = match &master {
            Ok(master) => Connection::Open(master.clone()),
            Err(error) => Connection::Failed { error: error.to_string(), at: Instant::now() },
        };
        master
    }

    /// The default user on another host: the one in the URL, or else the manager's in the SSH
    /// configuration. The latter does not replace a `User` that is configured for `destination`.
    pub(crate) async fn user_for(&self, destination: &str) -> Option<String> {
        let Shared { url, config_flags, .. } = &*self.0;
        if url.user.is_some() {
            return url.user.clone();
        }
        let no_config = ssh_config::flags(Some("/dev/null".as_ref()));
        let (on_manager, configured, local) = tokio::join!(
            ssh_config::value(config_flags, &url.host, "user"),
            ssh_config::value(config_flags, destination, "user"),
            ssh_config::value(&no_config, destination, "user")
        );
        on_manager.filter(|_| configured == local)
    }
}
