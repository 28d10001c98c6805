//! The demo's network namespaces, and the bridge between them.

use std::fs;
use std::io::Write;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::Context;
use api::error::Failure;

/// The demo's namespaces, by their fixed names.
pub(super) struct Fabric;

impl Fabric {
    /// Creates a namespace for each host and for the client, and connects them to a bridge in a
    /// separate namespace.
    pub(super) fn build(hosts: u8) -> anyhow::Result<()> {
        let numbers = || (1..=hosts).chain([CLIENT]);
        let mut names = format!("netns add {FABRIC}\n");
        names.extend(numbers().map(|n| format!("netns add {}\n", namespace(n))));
        ip(&[], &names)?;

        let mut bridge = "link add br0 type bridge\nlink set br0 up\n".to_owned();
        for n in numbers() {
            bridge.push_str(&format!(
                "link add h{n} type veth peer name eth0 netns {}\nlink set h{n} master br0 up\n",
                namespace(n)
            ));
        }
        ip(&["-n", FABRIC], &bridge)?;

        for n in numbers() {
            let own = format!(
                "link set lo up\naddress add {}/24 dev eth0\nlink set eth0 up\n",
                address(n)
            );
            ip(&["-n", &namespace(n)], &own)?;
        }
        Ok(())
    }

    /// The demo's namespaces that exist, including leftovers.
    pub(super) fn existing() -> Vec<String> {
        let entries = fs::read_dir(NETNS).into_iter().flatten().flatten();
        entries
            .filter_map(|entry| entry.file_name().into_string().ok())
            .filter(|name| is_ours(name))
            .collect()
    }

    /// Removes a namespace. Its interfaces disappear when its last process exits.
    pub(super) fn remove(name: &str) -> anyhow::Result<()> {
        ip(&[], &format!("netns delete {name}\n"))
    }
}

/// The name of a host, or of the client.
pub(super) fn name(host: u8) -> String {
    if host == CLIENT { "client".to_owned() } else { format!("h{host}") }
}

/// Name of a host's namespace.
pub(super) fn namespace(host: u8) -> String {
    format!("{PREFIX}{host}")
}

/// Where a namespace is mounted.
pub(super) fn path(name: &str) -> PathBuf {
    Path::new(NETNS).join(name)
}

/// A host's address on the bridge, from the RFC 5737 documentation range.
pub(super) fn address(host: u8) -> Ipv4Addr {
    Ipv4Addr::new(192, 0, 2, host)
}

fn is_ours(name: &str) -> bool {
    let number = name.strip_prefix(PREFIX).map(|rest| rest.parse::<u8>().is_ok());
    name == FABRIC || number == Some(true)
}

/// Runs `ip -batch` with this script.
fn ip(options: &[&str], script: &str) -> anyhow::Result<()> {
    let mut child = Command::new("ip")
        .args(options)
        .args(["-batch", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .context("cannot run `ip`")?;
    let mut input = child.stdin.take().expect("piped");
    // If `ip` exits early, its stderr explains why.
    let _ = input.write_all(script.as_bytes());
    drop(input);
    let output = child.wait_with_output().context("cannot run `ip`")?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    Err(Failure::new("cannot build the demo's hosts")
        .because_of(format!("ip: {}", stderr.trim()))
        .into())
}

/// The host number of the client, which is on the bridge but not in the cluster.
pub(super) const CLIENT: u8 = 100;
const PREFIX: &str = "ovd-";
const FABRIC: &str = "ovd-fabric";
/// Where iproute2 mounts namespaces.
const NETNS: &str = "/run/netns";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_demos_own_names_are_ours() {
        for name in ["ovd-fabric", "ovd-1", "ovd-32"] {
            assert!(is_ours(name), "{name}");
        }
        for name in ["ovd-", "ovd-x", "ovd-1x", "ovt-1", "1", "ovd-fabric2"] {
            assert!(!is_ours(name), "{name}");
        }
    }
}
