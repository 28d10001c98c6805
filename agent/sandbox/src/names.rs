//! The host name and DNS options of `overlayd run`, modelled on those of `docker run`. They are
//! passed on to the helper process, `overlayd sandbox-exec`.

use std::fmt::Write as _;
use std::net::IpAddr;
use std::str::FromStr;

/// A sandbox's host name, `/etc/hosts` entries and resolver settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, clap::Args)]
pub struct Names {
    /// The sandbox's host name [default: the endpoint's name]
    #[arg(long, value_name = "NAME", value_parser = host_name)]
    pub(super) hostname: Option<String>,
    /// Add an entry to the sandbox's /etc/hosts
    #[arg(long = "add-host", value_name = "NAME:IP")]
    pub(super) hosts: Vec<HostLine>,
    /// DNS search domain to use instead of this host's; `.` for none
    #[arg(long = "dns-search", value_name = "DOMAIN", value_parser = word)]
    pub(super) search: Vec<String>,
    /// Add an option to the sandbox's resolv.conf, such as timeout:1
    #[arg(long = "dns-option", alias = "dns-opt", value_name = "OPTION", value_parser = word)]
    pub(super) options: Vec<String>,
}

/// A line of /etc/hosts (hosts(5)).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct HostLine {
    name: String,
    address: IpAddr,
}

impl Names {
    /// The same options as command-line arguments for the helper.
    pub(super) fn arguments(&self) -> Vec<String> {
        let hostname = self.hostname.iter().map(|name| format!("--hostname={name}"));
        let hosts = self
            .hosts
            .iter()
            .map(|HostLine { name, address }| format!("--add-host={name}:{address}"));
        let search = self.search.iter().map(|domain| format!("--dns-search={domain}"));
        let options = self.options.iter().map(|option| format!("--dns-option={option}"));
        hostname.chain(hosts).chain(search).chain(options).collect()
    }

    /// The host's /etc/hosts, after the added entries and the `addresses` of the sandbox's
    /// `hostname`. The first match wins.
    pub(super) fn hosts_file(&self, hostname: &str, addresses: &[IpAddr], hosts: &str) -> String {
        let mut file = String::new();
        for HostLine { name, address } in &self.hosts {
            let _ = writeln!(file, "{address}\t{name}");
        }
        for address in addresses {
            let _ = writeln!(file, "{address}\t{hostname}");
        }
        file + hosts
    }
}

impl FromStr for HostLine {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = || format!("{text:?} is not NAME:IP");
        let (name, address) = text.split_once([':', '=']).ok_or_else(wrong)?;
        let bare = address.strip_prefix('[').and_then(|address| address.strip_suffix(']'));
        let address = bare.unwrap_or(address).parse().map_err(|_| wrong())?;
        Ok(Self { name: host_name(name)?, address })
    }
}

/// Validates a host name's characters (those of RFC 1123, section 2.1, and `_`) and its length (the
/// limit of sethostname(2)).
fn host_name(text: &str) -> Result<String, String> {
    let is_fit = |c: char| c.is_ascii_alphanumeric() || ['-', '.', '_'].contains(&c);
    let fits = (1..=64).contains(&text.len()) && text.chars().all(is_fit);
    let starts = text.starts_with(|c: char| c.is_ascii_alphanumeric());
    if fits && starts {
        Ok(text.to_owned())
    } else {
        Err(format!(
            "{text:?} is not a valid host name: use up to 64 letters, digits, '-', '_' and '.', starting with a letter or digit"
        ))
    }
}

/// Validates a single token of a whitespace-separated file.
fn word(text: &str) -> Result<String, String> {
    if !text.is_empty() && text.len() <= 255 && text.chars().all(|c| c.is_ascii_graphic()) {
        Ok(text.to_owned())
    } else {
        Err(format!("{text:?} must be 1 to 255 printable ASCII characters without spaces"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn add_host_accepts_docker_syntax() {
        for text in ["db:192.0.2.1", "db=192.0.2.1"] {
            let line = HostLine { name: "db".into(), address: [192, 0, 2, 1].into() };
            assert_eq!(text.parse(), Ok(line));
        }
        for text in ["db:2001:db8::1", "db:[2001:db8::1]"] {
            let line = text.parse::<HostLine>().expect(text);
            assert_eq!(line.address.to_string(), "2001:db8::1");
        }
        for text in ["db", "db:", "db:x", ":192.0.2.1", "a b:192.0.2.1", "a\nb:192.0.2.1"] {
            assert!(text.parse::<HostLine>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn arguments_cannot_inject_lines() {
        for text in ["", "a b", "a\nnameserver 192.0.2.1", "ä"] {
            assert!(word(text).is_err(), "{text:?}");
        }
        assert!(host_name(&"a".repeat(65)).is_err() && host_name("-a").is_err());
        let names =
            Names { hosts: vec!["db:192.0.2.1".parse().expect("a line")], ..Names::default() };
        assert_eq!(
            names.hosts_file("web", &[[10, 0, 0, 2].into()], "127.0.0.1 localhost\n"),
            "192.0.2.1\tdb\n10.0.0.2\tweb\n127.0.0.1 localhost\n"
        );
        assert_eq!(names.arguments(), ["--add-host=db:192.0.2.1"]);
    }
}
