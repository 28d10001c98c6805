//! The first login to a host. A new host key is confirmed, and then added to `known_hosts`.
//!
//! `ssh` itself decides whether a key is known, new or changed, and every login is strict.

use std::ffi::OsString;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use api::error::{Failure, escape_untrusted};
use data_encoding::{BASE64, BASE64_NOPAD};
use ring::digest::{SHA256, digest};

use crate::host::link::Connector;
use crate::host::manager::SshUrl;
use crate::host::operation::HostOperation;
use crate::host::route::{DIRECTLY, THROUGH_MANAGER, open_shell};
use crate::host::script::strings;
use crate::host::shell::{Shell, failed};
use crate::host::transport::Dialer as _;
use crate::host::{SshOptions, System, ssh_config};

/// These options override a configuration that accepts any key, or hides why a login has failed.
const STRICT: [&str; 4] = ["-o", "StrictHostKeyChecking=yes", "-o", "LogLevel=INFO"];

/// Which host keys are accepted, beyond those in `known_hosts`.
pub struct HostKeyPolicy<'a> {
    /// Fingerprints, as `SHA256:BASE64`. If there are any, the user is not asked.
    pub fingerprints: Vec<String>,
    /// Asks the user a question; `None` without a terminal.
    pub confirm: Option<&'a dyn Fn(&str) -> bool>,
}

/// The key that a host has presented.
struct HostKey {
    /// Its entry for `known_hosts`.
    line: String,
    algorithm: String,
    fingerprint: String,
}

/// Logs in to a host whose key is known, or is new and accepted by `policy`.
pub(super) async fn log_in(
    connector: &Rc<Connector>,
    url: &SshUrl,
    ssh: &SshOptions,
    policy: &HostKeyPolicy<'_>,
) -> Result<Shell, Failure> {
    let host = &url.host;
    let (mut flags, destination) = url.arguments();
    flags.extend(STRICT.map(OsString::from));
    let open = async || Box::pin(open_shell(connector, &destination, ssh, &flags)).await;
    let hint = format!("check that `ssh {destination}` logs in without a password");
    let cannot = failed(format!("cannot connect to {host} with SSH"), &hint);
    let error = match open().await {
        Ok(shell) => return Ok(shell),
        Err(error) => error,
    };
    let text = error.to_string();
    if text.contains("has changed and you have requested strict checking") {
        return Err(Failure::new(format!("the host key of {host} has changed"))
            .because(&error)
            .hint("if the host was reinstalled, remove its old key with `ssh-keygen -R`"));
    }
    // A private address can be another machine on each route.
    let mut accepted = Err(cannot(error));
    for (position, _) in text.match_indices("host key is known for").take(2) {
        let before = &text[..position];
        let is_behind_manager = before.rfind(THROUGH_MANAGER) > before.rfind(DIRECTLY);
        let route = if is_behind_manager { THROUGH_MANAGER } else { DIRECTLY };
        let key = scan(url, ssh, is_behind_manager).await.map_err(&cannot)?;
        accepted = policy.accept(host, route, &key).map(|()| key);
        if accepted.is_ok() {
            break;
        }
    }
    let key = accepted?;
    let hint = "make the UserKnownHostsFile of your SSH configuration writable";
    let save = async { append(&known_hosts(url, ssh).await?, &key.line) };
    save.await.map_err(failed(format!("cannot save the host key of {host}"), hint))?;
    open().await.map_err(cannot)
}

impl HostKeyPolicy<'_> {
    fn accept(&self, host: &str, route: &str, key: &HostKey) -> Result<(), Failure> {
        let HostKey { algorithm, fingerprint, .. } = key;
        let description = format!("{host}, reached {route}, has the {algorithm} key {fingerprint}");
        let reason = match self.confirm {
            _ if self.fingerprints.contains(fingerprint) => return Ok(()),
            _ if !self.fingerprints.is_empty() => "matches no --fingerprint",
            Some(confirm) if confirm(&format!("{description}. Trust it?")) => return Ok(()),
            Some(_) => "was not confirmed",
            None => "is unknown",
        };
        Err(Failure::new(format!("the host key of {host} {reason}")).because_of(description).hint(
            "run `cat /etc/ssh/*.pub | ssh-keygen -lf -` on the host's console, and pass the \
             fingerprint of that key with --fingerprint",
        ))
    }
}

impl HostKey {
    fn parse(line: &str) -> Option<Self> {
        let [_, algorithm, key] = line.split(' ').collect::<Vec<_>>()[..] else { return None };
        let hash = digest(&SHA256, &BASE64.decode(key.as_bytes()).ok()?);
        let fingerprint = format!("SHA256:{}", BASE64_NOPAD.encode(hash.as_ref()));
        Some(Self { line: line.to_owned(), algorithm: escape_untrusted(algorithm), fingerprint })
    }
}

async fn scan(url: &SshUrl, ssh: &SshOptions, is_behind_manager: bool) -> io::Result<HostKey> {
    let (mut flags, destination) = url.arguments();
    flags.extend(ssh_config::flags(ssh.config.as_deref()));
    if let Some(manager) = ssh.manager.as_ref().filter(|_| is_behind_manager) {
        flags.extend(manager.jump_flags().await?);
    }
    let mut arguments = strings(flags.iter().map(|flag| flag.to_string_lossy()));
    arguments.extend(strings(["--", &destination]));
    let line = Shell::new(System.local()).query(&HostOperation::ScanHostKey { arguments }).await?;
    HostKey::parse(line.trim()).ok_or_else(|| io::Error::other("ssh saved no valid host key"))
}

/// The file to which `ssh` adds the key of this destination.
async fn known_hosts(url: &SshUrl, ssh: &SshOptions) -> io::Result<PathBuf> {
    let (mut flags, destination) = url.arguments();
    flags.extend(ssh_config::flags(ssh.config.as_deref()));
    let files = ssh_config::value(&flags, &destination, "userknownhostsfile").await;
    // The list has no quotes, and a path may contain spaces.
    let first = files.as_ref().and_then(|files| files.split(" /").next()?.split(" ~").next());
    let first = first.filter(|file| !["none", "/dev/null"].contains(file));
    let file = first.ok_or_else(|| io::Error::other("ssh is configured to keep no host keys"))?;
    // Older versions of OpenSSH do not expand the tilde here.
    Ok(match file.strip_prefix("~/").zip(std::env::var_os("HOME")) {
        Some((relative, home)) => Path::new(&home).join(relative),
        None => file.into(),
    })
}

fn append(path: &Path, line: &str) -> io::Result<()> {
    if let Some(directory) = path.parent() {
        DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    }
    let mut file = File::options().append(true).create(true).mode(0o600).open(path)?;
    let is_terminated = fs::read(path)?.last().is_none_or(|byte| *byte == b'\n');
    file.write_all(format!("{}{line}\n", if is_terminated { "" } else { "\n" }).as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_starts_its_own_line() -> io::Result<()> {
        let directory = tempfile::tempdir()?;
        let path = directory.path().join(".ssh/known_hosts");
        append(&path, "creates the file")?;
        fs::write(&path, "one")?;
        append(&path, "two")?;
        append(&path, "three")?;
        assert_eq!(fs::read_to_string(path)?, "one\ntwo\nthree\n");
        Ok(())
    }
}
