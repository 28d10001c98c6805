//! An internet in the fabric's namespace: BIND, and servers on whole address ranges.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use rustix::process::Signal;

use crate::eventually;
use crate::fabric::{OUTSIDE, ROUTER};
use crate::lab::Lab;
use crate::namespace::Namespace;
use crate::process::Job;

/// BIND as the agents' upstream and at [`Lab::outside`], and [`Internet::serve`] on every address of
/// 203.0.113.0/24, 198.19.0.0/16 and 2001:db8:2::/64. Both stop when it is dropped.
#[derive(Debug)]
pub struct Internet {
    namespace: Namespace,
    zone_file: PathBuf,
    serial: AtomicU32,
    bind: Job,
    servers: Job,
}

impl Internet {
    /// Starts the servers. `records` are lines of the root zone, such as `api.test A 203.0.113.1`.
    /// Their default TTL is 1 s.
    ///
    /// # Errors
    /// A server does not start, or a record is malformed.
    pub fn start(lab: &Lab, records: &str) -> Result<Self> {
        let (namespace, directory) = (lab.fabric().clone(), lab.directory().join("internet"));
        for range in ["203.0.113.0/24", "198.19.0.0/16", "2001:db8:2::/64"] {
            namespace.ip(&["route", "add", "local", range, "dev", "lo"])?;
        }
        namespace.exec(&["sysctl", "-qw", "net.ipv6.ip_nonlocal_bind=1"])?;
        namespace.exec(&["nft", CONTACTS])?;
        namespace.exec(&["nft", DIALS])?;

        fs::create_dir(&directory)?;
        let (config_file, zone_file) = (directory.join("named.conf"), directory.join("root.zone"));
        let config = format!(
            "options {{ directory {directory:?}; pid-file none; session-keyfile none; querylog yes;
               listen-on {{ {ROUTER}; {OUTSIDE}; }}; listen-on-v6 {{ none; }};
               recursion no; notify no; dnssec-validation no; }};
             controls {{ }};
             zone \".\" {{ type primary; file {zone_file:?}; }};"
        );
        fs::write(&config_file, config)?;
        fs::write(&zone_file, zone(1, records))?;
        let mut command = namespace.command("named");
        command.args(["-g", "-n", "1", "-c"]).arg(config_file);
        let bind = Job::start(command, &directory)?;
        let servers = Self::serve(lab, &namespace)?;
        let internet = Self { namespace, zone_file, serial: 1.into(), bind, servers };
        eventually("BIND serves its zone", TIMEOUT, || internet.has_serial(1))?;
        Ok(internet)
    }

    /// Serves ports 80, 443 and 8000 in a namespace, over TCP and UDP. An HTTP GET returns the
    /// server's and the client's address. Other data is echoed.
    ///
    /// # Errors
    /// A port is in use.
    pub fn serve(lab: &Lab, namespace: &Namespace) -> Result<Job> {
        let mut command = namespace.command("python3");
        command.args(["-c", include_str!("programs/servers.py")]);
        let mut job = Job::start(command, &lab.directory())?;
        job.until("that it listens", TIMEOUT, |text| text.contains("ready\n").then_some(()))?;
        Ok(job)
    }

    /// Replaces all records.
    ///
    /// # Errors
    /// A record is malformed.
    pub fn publish(&self, records: &str) -> Result<()> {
        let serial = self.serial.fetch_add(1, Ordering::Relaxed) + 1;
        let draft = self.zone_file.with_extension("new");
        // BIND skips a file that is not newer than its last load, so each attempt writes it again.
        eventually("BIND serves the new zone", TIMEOUT, || {
            fs::write(&draft, zone(serial, records))?;
            fs::rename(&draft, &self.zone_file)?;
            self.bind.signal(Signal::HUP)?;
            self.has_serial(serial)
        })
    }

    /// The names in BIND's query log, in lower case.
    pub fn queries(&self) -> Vec<String> {
        let log = self.bind.stderr().to_lowercase();
        log.split(" query: ")
            .skip(1)
            .filter_map(|query| query.split(' ').next())
            .map(Into::into)
            .collect()
    }

    /// The servers' log. Each request has a line `SERVER PORT CLIENT DATA`.
    pub fn requests(&self) -> String {
        self.servers.stdout()
    }

    /// The addresses that a TCP SYN or any packet of another protocol has reached since the last
    /// call. Single fragments count too.
    ///
    /// # Errors
    /// `nft` fails.
    pub fn take_contacted(&self) -> Result<Vec<IpAddr>> {
        let text = self.namespace.exec(&["nft", "list table inet contacts"])?;
        self.namespace.exec(&["nft", "flush set inet contacts v4; flush set inet contacts v6"])?;
        Ok(text.split([' ', ',', '\t', '\n']).filter_map(|word| word.parse().ok()).collect())
    }

    /// The addresses and ports that a TCP SYN has reached since the last call.
    ///
    /// # Errors
    /// `nft` fails.
    pub fn take_dialled(&self) -> Result<Vec<SocketAddr>> {
        let text = self.namespace.exec(&["nft", "list table inet dials"])?;
        self.namespace.exec(&["nft", "flush set inet dials v4; flush set inet dials v6"])?;
        let elements = text.split([',', '{', '}']).filter_map(|element| {
            let (address, port) = element.trim().split_once(" . ")?;
            Some(SocketAddr::new(address.parse().ok()?, port.parse().ok()?))
        });
        Ok(elements.collect())
    }

    fn has_serial(&self, serial: u32) -> Result<()> {
        let query = ["dig", "+short", "+tries=1", "+time=1", &format!("@{ROUTER}"), ".", "SOA"];
        let answer = self.namespace.exec(&query).unwrap_or_default();
        ensure!(answer.starts_with(&format!("ns. admin. {serial} ")), "{}", self.bind.stderr());
        Ok(())
    }
}

fn zone(serial: u32, records: &str) -> String {
    let records = records.lines().map(str::trim).collect::<Vec<_>>().join("\n");
    format!("$TTL 1\n. SOA ns admin {serial} 600 600 6000 1\n. NS ns\nns A {ROUTER}\n{records}\n")
}

/// The chain runs before defragmentation.
const CONTACTS: &str = "table inet contacts {
    set v4 { type ipv4_addr; flags dynamic; size 65535; }
    set v6 { type ipv6_addr; flags dynamic; size 65535; }
    chain record {
        type filter hook prerouting priority -450;
        tcp flags & syn == 0 accept
        add @v4 { ip daddr }
        add @v6 { ip6 daddr }
    }
}";

const DIALS: &str = "table inet dials {
    set v4 { type ipv4_addr . inet_service; flags dynamic; size 65535; }
    set v6 { type ipv6_addr . inet_service; flags dynamic; size 65535; }
    chain record {
        type filter hook prerouting priority -450;
        tcp flags & syn != 0 add @v4 { ip daddr . tcp dport }
        tcp flags & syn != 0 add @v6 { ip6 daddr . tcp dport }
    }
}";

const TIMEOUT: Duration = Duration::from_secs(20);
