//! The value of `-H`.

use std::ffi::OsString;
use std::fmt;
use std::net::Ipv6Addr;
use std::str::FromStr;

const MAX_NAME_BYTES: usize = 255;

/// A destination of the form `ssh://[USER@]HOST[:PORT]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SshUrl {
    /// The user to log in as, instead of the one in the SSH configuration.
    pub user: Option<String>,
    /// A host name, an alias of the SSH configuration, or an IP address without brackets.
    pub host: String,
    /// The port, instead of the one in the SSH configuration.
    pub port: Option<u16>,
}

impl SshUrl {
    /// The flags and the destination for `ssh`, which rejects an IPv6 address in a URL.
    pub(crate) fn arguments(&self) -> (Vec<OsString>, String) {
        let flags = self.port.iter().flat_map(|port| ["-p".into(), port.to_string().into()]);
        let user = self.user.as_ref().map(|user| format!("{user}@")).unwrap_or_default();
        (flags.collect(), format!("{user}{}", self.host))
    }
}

impl FromStr for SshUrl {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let rest = text.strip_prefix("ssh://").ok_or("expected ssh://[USER@]HOST[:PORT]")?;
        let rest = rest.strip_suffix('/').unwrap_or(rest);
        if rest.contains('/') {
            return Err("the URL takes no path; name the manager's socket with --socket");
        }
        let (user, address) =
            rest.rsplit_once('@').map_or((None, rest), |(user, address)| (Some(user), address));
        if user.is_some_and(|user| !user.split('@').all(is_name)) {
            return Err("expected a user name before the @, without a password");
        }
        let (host, port) = match address.rsplit_once(':').filter(|_| !address.ends_with(']')) {
            Some((host, port)) => (host, Some(port)),
            None => (address, None),
        };
        let host = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
            Some(address) if address.parse::<Ipv6Addr>().is_ok() => address,
            None if is_name(host) => host,
            _ => return Err("expected a host name, an IPv4 address or an [IPv6] address"),
        };
        let port = match port.map(str::parse) {
            None => None,
            Some(Ok(port @ 1..)) => Some(port),
            Some(_) => return Err("expected a port from 1 to 65535"),
        };
        Ok(Self { user: user.map(str::to_owned), host: host.to_owned(), port })
    }
}

impl fmt::Display for SshUrl {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let user = self.user.as_ref().map(|user| format!("{user}@")).unwrap_or_default();
        let port = self.port.map(|port| format!(":{port}")).unwrap_or_default();
        match &self.host {
            address if address.contains(':') => write!(formatter, "ssh://{user}[{address}]{port}"),
            name => write!(formatter, "ssh://{user}{name}{port}"),
        }
    }
}

/// `ssh` inserts the user and the host into a `ProxyCommand` without quotes.
fn is_name(text: &str) -> bool {
    (1..=MAX_NAME_BYTES).contains(&text.len())
        && !text.starts_with('-')
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-+".contains(&byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_is_split_and_printed_again() {
        for (text, user, host, port) in [
            ("ssh://prod", None, "prod", None),
            ("ssh://ann@example.com@192.0.2.1:22", Some("ann@example.com"), "192.0.2.1", Some(22)),
            ("ssh://[2001:db8::1]", None, "2001:db8::1", None),
            ("ssh://root@[2001:db8::1]:2222", Some("root"), "2001:db8::1", Some(2222)),
        ] {
            let url: SshUrl = text.parse().expect(text);
            assert_eq!((url.user.as_deref(), &*url.host, url.port), (user, host, port));
            assert_eq!(url.to_string(), text);
        }
    }

    #[test]
    fn options_shell_syntax_and_other_schemes_are_refused() {
        for rest in ["", "-v", "-v@h", "a b", "$(a)", "@h", "u:pw@h", "h:0", "h:", "h/run", "::1"] {
            assert!(format!("ssh://{rest}").parse::<SshUrl>().is_err(), "{rest}");
        }
        assert!("tcp://h:2375".parse::<SshUrl>().is_err());
    }
}
