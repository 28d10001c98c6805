//! Host, group and user look-ups through the system's Name Service Switch.
//!
//! A statically linked glibc loads the NSS modules that `/etc/nsswitch.conf` names (`systemd`,
//! `sss`, `myhostname`, ...) with `dlopen`. Those modules need the host's own glibc, and two
//! versions of glibc in one process can crash it. A static build therefore runs the host's
//! `getent`. A host without `getent` has no glibc and no modules, so the built-in `files` and `dns`
//! sources are safe there.

#![allow(clippy::disallowed_methods, reason = "this module decides when they are safe")]

use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::path::PathBuf;
use std::process::Command;

use nix::unistd::Group;
use rustix::process::getuid;

/// The addresses of a host name or an address literal, in order of preference.
///
/// # Errors
/// The name does not resolve.
pub(crate) fn addresses(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if host.parse::<IpAddr>().is_err()
        && let Some(entries) = query_if_static("ahosts", host)?
    {
        let addresses = parse_addresses(&entries, port);
        if addresses.is_empty() {
            return Err(io::Error::new(io::ErrorKind::NotFound, "the name has no address"));
        }
        return Ok(addresses);
    }
    Ok((host, port).to_socket_addrs()?.collect())
}

/// The id of a group, if it exists.
///
/// # Errors
/// The group database cannot be read.
pub fn group_id(name: &str) -> io::Result<Option<u32>> {
    Ok(match query_if_static("group", name)? {
        Some(entry) => field(&entry, GROUP_ID).and_then(|id| id.parse().ok()),
        None => Group::from_name(name)?.map(|group| group.gid.as_raw()),
    })
}

/// `$HOME`, or else the user's home directory in the user database.
pub fn home_dir() -> Option<PathBuf> {
    if std::env::var_os("HOME").is_none_or(|home| home.is_empty())
        && let Some(entry) = query_if_static("passwd", &getuid().as_raw().to_string()).ok()?
    {
        return field(&entry, HOME_DIR).map(PathBuf::from);
    }
    std::env::home_dir()
}

/// The output of `getent`, or `None` if the C library should be called instead.
fn query_if_static(database: &str, key: &str) -> io::Result<Option<String>> {
    if !cfg!(all(target_env = "gnu", target_feature = "crt-static")) {
        return Ok(None);
    }
    match getent(database, key) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        entries => entries.map(Some),
    }
}

/// The entries for a key, one per line. An unknown key has none.
fn getent(database: &str, key: &str) -> io::Result<String> {
    // Host names come from peers. Not every getent knows `--`, and no valid name starts with a
    // dash.
    if key.starts_with('-') {
        return Ok(String::new());
    }
    let output = Command::new("getent").args([database, key]).output()?;
    match output.status.code() {
        Some(0 | KEY_NOT_FOUND) => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        _ => Err(io::Error::other(format!("`getent {database}` failed: {}", output.status))),
    }
}

/// `getent ahosts` prints each address once per socket type, on consecutive lines.
fn parse_addresses(entries: &str, port: u16) -> Vec<SocketAddr> {
    let parse = |line: &str| {
        let ip = line.split_whitespace().next()?;
        // Only the bracketed form takes a scope id.
        let text = if ip.contains(':') { format!("[{ip}]:{port}") } else { format!("{ip}:{port}") };
        text.parse().ok()
    };
    let mut addresses: Vec<SocketAddr> = entries.lines().filter_map(parse).collect();
    // On a host without IPv4, getent reports IPv4 addresses in their IPv6-mapped form.
    for address in &mut addresses {
        address.set_ip(address.ip().to_canonical());
    }
    addresses.dedup();
    addresses
}

fn field(entry: &str, index: usize) -> Option<&str> {
    entry.lines().next()?.split(':').nth(index)
}

/// An exit status of getent(1).
const KEY_NOT_FOUND: i32 = 2;
/// A field of group(5).
const GROUP_ID: usize = 2;
/// A field of passwd(5).
const HOME_DIR: usize = 5;

#[cfg(test)]
mod tests {
    use nix::unistd::User;

    use super::*;

    #[test]
    fn getent_agrees_with_the_c_library() {
        let root = User::from_name("root").expect("readable").expect("exists");
        let entry = getent("passwd", "0").expect("getent runs");
        assert_eq!(field(&entry, HOME_DIR).map(PathBuf::from), Some(root.dir));
        let tty = Group::from_name("tty").expect("readable").expect("exists");
        let entry = getent("group", "tty").expect("getent runs");
        assert_eq!(field(&entry, GROUP_ID), Some(tty.gid.to_string().as_str()));
        let local = parse_addresses(&getent("ahosts", "localhost").expect("getent runs"), 1);
        assert!(!local.is_empty() && local.iter().all(|address| address.ip().is_loopback()));
    }

    #[test]
    fn unknown_keys_and_options_have_no_entries() {
        assert_eq!(getent("group", "ovt-no-such-group").expect("not an error"), "");
        assert_eq!(getent("ahosts", "--version").expect("not an error"), "");
        getent("ovt-no-such-database", "root").expect_err("getent fails");
    }

    #[test]
    fn addresses_keep_their_order_and_scope() {
        let entries = "2001:db8::1     STREAM web\n2001:db8::1     DGRAM\n\
            ::ffff:192.0.2.1 STREAM\n::ffff:192.0.2.1 RAW\nfe80::1%2 STREAM\n192.0.2.2 STREAM\n";
        let found: Vec<_> = parse_addresses(entries, 7).iter().map(ToString::to_string).collect();
        assert_eq!(found, ["[2001:db8::1]:7", "192.0.2.1:7", "[fe80::1%2]:7", "192.0.2.2:7"]);
    }
}
