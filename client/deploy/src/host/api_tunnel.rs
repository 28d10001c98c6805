//! Forwards a manager's API socket over SSH, and finds out why a request failed.

use std::any::Any;
use std::cmp::Ordering;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use api::client::{Client, ClientError, Remote};
use api::error::{Failure, escape_untrusted};
use api::text::with_host_name;
use codes::ErrorCode;
use data_encoding::HEXLOWER;
use futures_util::future::BoxFuture;
use ring::digest::{SHA256, digest};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::sync::{Mutex, OnceCell};
use tokio::time::{Instant, sleep, timeout};

use super::api_stdio;
use super::greeting::{REFUSAL_HINT, is_refusal};
use super::manager::{Manager, SshUrl};
use super::master::Master;
use super::operation::HostOperation;
use super::system::{remote_command, words};

const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a connection waits for the next request. A stopping agent waits for its connections.
const SPARE_LIFETIME: Duration = Duration::from_secs(2);
const OWN_VERSION: &str = env!("CARGO_PKG_VERSION");

#[derive(Debug)]
struct ApiTunnel {
    manager: Manager,
    /// The path on the manager.
    socket: String,
    /// The local socket that is known to reach it.
    working: Mutex<Option<PathBuf>>,
    /// A connection that was opened in advance, which saves the next request a round trip.
    spare: Arc<Mutex<Option<(UnixStream, Instant)>>>,
    /// The agent's version.
    version: OnceCell<String>,
}

impl Manager {
    /// Returns a client for the API socket that has the path `socket` on the manager.
    pub fn client(&self, socket: impl Into<PathBuf>) -> Client {
        let path = socket.into();
        let (working, spare, version) = Default::default();
        let socket = path.display().to_string();
        Client::through(
            Box::new(ApiTunnel { manager: self.clone(), socket, working, spare, version }),
            path,
        )
    }

    /// Returns the manager that a client reaches, or `None` if its agent is on this machine.
    pub fn for_client(client: &Client) -> Option<Self> {
        let remote: &dyn Any = client.remote()?;
        remote.downcast_ref::<ApiTunnel>().map(|tunnel| tunnel.manager.clone())
    }
}

impl Remote for ApiTunnel {
    fn connect(&self) -> BoxFuture<'_, Result<UnixStream, ClientError>> {
        Box::pin(async move {
            self.open(&self.local_socket().await?).await.map_err(|error| self.lost(&error))
        })
    }

    fn explain(&self, error: ClientError) -> BoxFuture<'_, ClientError> {
        Box::pin(async move {
            let is_unsupported = matches!(error, ClientError::Answer { .. })
                || error.has_code(ErrorCode::UnknownRoute);
            if is_unsupported && let Some(advice) = self.upgrade_advice().await {
                return ClientError::Refused(Failure::from(error).hint(advice));
            }
            if matches!(error, ClientError::Broken { .. })
                && error.remote_failure().is_none()
                && let Ok(Err(cause)) = timeout(DIAGNOSIS_TIMEOUT, self.check()).await
            {
                return cause;
            }
            match error {
                ClientError::Refused(mut failure) => {
                    let texts = failure.causes.iter_mut().chain(&mut failure.hint);
                    for text in texts.chain([&mut failure.message]) {
                        *text = with_host_name(text, &self.manager.url().host);
                    }
                    ClientError::Refused(failure)
                }
                error => error,
            }
        })
    }
}

impl ApiTunnel {
    /// An error that a repeated request would only get again.
    fn permanent(&self, failure: Failure) -> ClientError {
        ClientError::Connect { socket: (&self.socket).into(), source: io::Error::other(failure) }
    }

    async fn master(&self) -> Result<Arc<Master>, ClientError> {
        self.manager.master().await.map_err(|error| {
            if self.manager.was_reached() {
                self.lost(&error)
            } else {
                self.permanent(login_failure(self.manager.url(), &error.to_string()))
            }
        })
    }

    fn lost(&self, error: &io::Error) -> ClientError {
        let lost = Failure::new(format!("the SSH connection to {} was lost", self.manager.url()));
        temporary(lost.because(error).hint("run this command again when the manager is reachable"))
    }

    /// Returns the local end of the manager's socket. A new connection tries SSH's own forwarding,
    /// and then a command's standard streams. If neither works, the next request tries again.
    async fn local_socket(&self) -> Result<PathBuf, ClientError> {
        let master = self.master().await?;
        let mut working = self.working.lock().await;
        let is_current = |path: &PathBuf| path.starts_with(&master.directory) && path.exists();
        if let Some(path) = working.clone().filter(is_current) {
            return Ok(path);
        }
        let hash = digest(&SHA256, self.socket.as_bytes());
        let forwarded = master.directory.join(HEXLOWER.encode(&hash.as_ref()[..8]));
        let relayed = forwarded.with_extension("stdio");
        if !forwarded.exists() {
            let specification = format!("{}:[{}]", forwarded.display(), self.socket);
            master.forward(&specification).await.map_err(|error| self.lost(&error))?;
        }
        if relayed.exists() {
            return Ok(working.insert(relayed).clone());
        }
        if responds(&forwarded).await {
            return Ok(working.insert(forwarded).clone());
        }
        match api_stdio::forward(&master, &self.socket, relayed.clone()).await {
            Ok(()) => Ok(working.insert(relayed).clone()),
            Err(error) if is_refusal(&error) => {
                let refused = Failure::new(format!("cannot use {}", self.manager.url()));
                Err(self.permanent(refused.because(&error).hint(REFUSAL_HINT)))
            }
            // The request fails, and its diagnosis finds the cause.
            Err(_) => Ok(forwarded),
        }
    }

    async fn open(&self, local: &Path) -> io::Result<UnixStream> {
        let mut spare = self.spare.lock().await;
        let is_idle = |stream: &UnixStream| {
            stream.try_read(&mut [0]).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
        };
        let stream = match spare.take() {
            Some((stream, opened)) if opened.elapsed() < SPARE_LIFETIME && is_idle(&stream) => {
                stream
            }
            _ => UnixStream::connect(local).await?,
        };
        *spare = UnixStream::connect(local).await.ok().map(|next| (next, Instant::now()));
        let spare = self.spare.clone();
        tokio::spawn(async move {
            sleep(SPARE_LIFETIME).await;
            spare.lock().await.take_if(|(_, opened)| opened.elapsed() >= SPARE_LIFETIME);
        });
        Ok(stream)
    }

    /// Asks the agent for its version, without a diagnosis of errors.
    async fn read_version(&self) -> Result<String, ClientError> {
        Client::new(self.local_socket().await?).version().await
    }

    async fn upgrade_advice(&self) -> Option<String> {
        let version = self.version.get_or_try_init(|| self.read_version()).await.ok()?;
        upgrade_advice(OWN_VERSION, version)
    }

    /// Fails with the reason for which the manager closes the connections, if it still does.
    async fn check(&self) -> Result<(), ClientError> {
        let url = self.manager.url();
        let socket = &self.socket;
        // The agent may stop between the script and the request of one round.
        for _ in 0..2 {
            let diagnose = HostOperation::DiagnoseAgent { socket: socket.clone() };
            let line = remote_command(&words(diagnose.script()));
            let mut script = self.master().await?.session(&line, false);
            let output = script.stdin(Stdio::null()).kill_on_drop(true).output().await;
            let output = output.map(|output| output.stdout).unwrap_or_default();
            match String::from_utf8_lossy(&output).lines().last() {
                Some("denied") => return Err(self.permanent(denied(url, socket))),
                Some("stopped") => return Err(temporary(stopped(url, socket))),
                _ => {}
            }
            match self.read_version().await {
                Err(error @ ClientError::Broken { .. }) if error.remote_failure().is_none() => {}
                _ => return Ok(()),
            }
        }
        Err(self.permanent(forbidden(url, socket)))
    }
}

/// An error after which deployments and waits repeat their request.
fn temporary(failure: Failure) -> ClientError {
    ClientError::Broken { source: failure.into() }
}

/// Whether a connection reaches the agent, which responds to any path.
async fn responds(socket: &Path) -> bool {
    let exchange = async {
        let mut stream = UnixStream::connect(socket).await?;
        stream.write_all(b"HEAD / HTTP/1.0\r\n\r\n").await?;
        stream.read_u8().await
    };
    exchange.await.is_ok()
}

fn forbidden(url: &SshUrl, socket: &str) -> Failure {
    Failure::new(format!("the SSH server of {url} refuses to forward {socket}"))
        .because_of("`overlayd api-stdio`, which replaces the forwarding, does not run there, or gets no session")
        .hint(
            "install overlayd 0.5.0 or later there, or use OpenSSH with AllowStreamLocalForwarding \
             and AllowTcpForwarding, and without DisableForwarding or PermitOpen",
        )
}

fn denied(url: &SshUrl, socket: &str) -> Failure {
    let user = url.user.as_deref().unwrap_or("USER");
    Failure::new(format!("permission denied on {socket} of {url}")).hint(format!(
        "log in as root, or run `usermod -aG overlayd {user}` there; the group `overlayd` is as \
         powerful as root"
    ))
}

fn stopped(url: &SshUrl, socket: &str) -> Failure {
    Failure::new(format!("the agent is not running on {url}: no process listens on {socket}")).hint(
        "run `systemctl start overlayd` there, or set up a new host with `overlayd node add \
         --init`; if its socket is elsewhere, set --socket or OVERLAYD_SOCKET",
    )
}

/// Explains the error of the first login.
fn login_failure(url: &SshUrl, error: &str) -> Failure {
    let (message, hint) = if error.contains("has changed and you have requested strict") {
        (
            format!("the host key of {url}, or of its jump host, has changed"),
            "confirm the new key with the host's administrator before you replace it in known_hosts"
                .to_owned(),
        )
    } else if error.contains("Host key verification failed") {
        (
            format!("the host key of {url}, or of its jump host, is not known"),
            format!(
                "run `ssh {url}` once and compare the fingerprint, or add the key to known_hosts"
            ),
        )
    } else if error.contains("Permission denied (") || error.contains("authentication failures") {
        (
            format!("the login to {url} was refused"),
            "check the user and its authorized_keys; passwords are never asked for, so load a key \
             that has a passphrase with `ssh-add`"
                .to_owned(),
        )
    } else {
        (
            format!("cannot connect to {url}"),
            format!("check -H or OVERLAYD_HOST, and that `ssh {url}` logs in without a question"),
        )
    };
    Failure::new(message).because_of(error).hint(hint)
}

/// Says which side to upgrade, unless both are the same release.
fn upgrade_advice(client: &str, manager: &str) -> Option<String> {
    let numbers = |version: &str| -> Option<Vec<u32>> {
        version.split(['.', '-', '+', ' ']).take(3).map(|number| number.parse().ok()).collect()
    };
    let rank = |version: &str| Some((numbers(version)?, !version.contains('-')));
    let action = match rank(manager)?.cmp(&rank(client)?) {
        Ordering::Less => "upgrade the hosts with `overlayd node upgrade --from DIR|URL`",
        Ordering::Equal => return None,
        Ordering::Greater => "upgrade this client",
    };
    Some(format!(
        "{action}: the manager has version {}, and this client {client}",
        escape_untrusted(manager)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn older_side_is_the_one_to_upgrade() {
        let advice = |manager| upgrade_advice("0.4.0", manager).unwrap_or_default();
        assert!(advice("0.3.0").starts_with("upgrade the hosts"));
        assert!(advice("0.4.0-rc.1").starts_with("upgrade the hosts"));
        assert!(advice("0.10.0-rc.1").starts_with("upgrade this client"));
        assert_eq!(advice("0.4.0"), "");
    }
}
