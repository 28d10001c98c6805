//! A lab: a fabric and its hosts.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail};

use crate::eventually;
use crate::fabric::{self, Fabric};
use crate::host::{Host, clean};
use crate::namespace::Namespace;
use crate::outside::NameServer;
use crate::owner::Owner;
use crate::process::Job;
use crate::reaper::{reap, wreck};

/// Hosts 1 to n, joined by a fabric. Dropping it removes everything that was made, processes first.
#[derive(Debug)]
pub struct Lab {
    // Fields drop in order: jobs and threads must stop before `Remains` cleans up.
    hosts: Vec<Host>,
    _sniffer: Option<Job>,
    fabric: Fabric,
    remains: Remains,
    is_cut: AtomicBool,
}

impl Lab {
    /// Creates `hosts` hosts without agents, after removing the leftovers of killed runs.
    ///
    /// # Errors
    /// The machine lacks a feature (see [`crate::missing`]), or a setup step fails.
    pub fn new(hosts: usize) -> Result<Self> {
        Self::build(hosts, true)
    }

    /// Like [`Lab::new`], without packet capture. Benchmarks use this.
    ///
    /// # Errors
    /// As [`Lab::new`].
    pub fn quiet(hosts: usize) -> Result<Self> {
        Self::build(hosts, false)
    }

    fn build(hosts: usize, recorded: bool) -> Result<Self> {
        reap().context("cannot remove what an earlier run left")?;
        let owner = Owner::next()?;
        // This guard cleans up if a later step fails.
        let remains = Remains(owner);
        let directory = owner.directory();
        // Commands that run as another user must be able to traverse the directory, but not list
        // it.
        DirBuilder::new()
            .mode(0o711)
            .create(&directory)
            .with_context(|| format!("cannot make {}", directory.display()))?;
        let mut fabric = Fabric::create(&owner.namespace("fabric"))?;
        let sniffer = if recorded { sniff(fabric.namespace(), &directory)? } else { None };
        let mut made = Vec::new();
        for n in 1..=hosts {
            let namespace = fabric.plug(&owner.namespace(&format!("h{n}")))?;
            made.push(Host::new(n, &owner, namespace)?);
        }
        // A veth pair drops frames until the kernel has processed the carrier change, which is
        // asynchronous.
        for host in &made {
            eventually(
                &format!("{} is on the network", host.name()),
                Duration::from_secs(10),
                || host.namespace().exec(&["ping", "-n", "-c", "1", "-W", "0.3", fabric::ROUTER]),
            )?;
        }
        Ok(Self { hosts: made, _sniffer: sniffer, fabric, remains, is_cut: AtomicBool::new(false) })
    }

    /// Host `n`, counted from 1.
    ///
    /// # Panics
    /// There is no such host.
    pub fn host(&self, n: usize) -> &Host {
        &self.hosts[n - 1]
    }

    /// All hosts.
    pub fn hosts(&self) -> &[Host] {
        &self.hosts
    }

    /// The fabric's namespace, which also simulates the internet.
    pub fn fabric(&self) -> &Namespace {
        self.fabric.namespace()
    }

    /// The fabric's address on the hosts' link, their default gateway.
    pub fn router(&self) -> &'static str {
        fabric::ROUTER
    }

    /// The fabric's IPv6 address on the hosts' network.
    pub fn router_v6(&self) -> &'static str {
        fabric::ROUTER_V6
    }

    /// An address outside, reached by the hosts' default route.
    pub fn outside(&self) -> &'static str {
        fabric::OUTSIDE
    }

    /// An external IPv6 address, reachable only through the default route.
    pub fn outside_v6(&self) -> &'static str {
        fabric::OUTSIDE_V6
    }

    /// Starts the agents' upstream DNS server, which resolves only `name`.
    ///
    /// # Errors
    /// The DNS port is in use.
    pub fn name_server(&self, name: &str, address: std::net::Ipv4Addr) -> Result<NameServer> {
        NameServer::start(self.fabric.namespace(), fabric::ROUTER, name, address)
    }

    /// The lab's directory.
    pub fn directory(&self) -> PathBuf {
        self.remains.0.directory()
    }

    /// Creates an extra network namespace, for example for a container.
    ///
    /// # Errors
    /// The name is already in use.
    pub fn namespace(&self, name: &str) -> Result<Namespace> {
        Namespace::create(&self.remains.0.namespace(name))
    }

    /// A command on the machine itself, outside of all hosts, in the lab's directory.
    pub fn command(&self, program: impl AsRef<std::ffi::OsStr>) -> Command {
        let mut command = Command::new(program);
        clean(&mut command, &self.remains.0);
        command.current_dir(self.directory());
        command
    }

    /// The owner that marks this lab's resources.
    pub fn owner(&self) -> Owner {
        self.remains.0
    }

    /// Makes every host's link behave like a NIC without offloads. Packets cross it segmented and
    /// checksummed, and the receiver handles them in batches, with GRO. A plain veth link passes
    /// GSO packets whole, which hides reordering and checksum faults.
    ///
    /// # Errors
    /// The kernel rejects a setting.
    pub fn use_nic_links(&self) -> Result<()> {
        (1..)
            .zip(&self.hosts)
            .try_for_each(|(n, host)| self.fabric.emulate_nic(n, host.namespace()))
    }

    /// Drops every frame between the hosts of `left` and those of `right`.
    ///
    /// # Errors
    /// There is no such host, or `nft` fails.
    pub fn cut(&self, left: &[usize], right: &[usize]) -> Result<()> {
        self.silence(left, right)?;
        self.silence(right, left)
    }

    /// Drops every frame from the hosts of `from` to those of `to`. The reverse direction still
    /// works.
    ///
    /// # Errors
    /// As [`Lab::cut`].
    pub fn silence(&self, from: &[usize], to: &[usize]) -> Result<()> {
        self.is_cut.store(true, Ordering::Relaxed);
        self.fabric.silence(from, to)
    }

    /// Removes all partitions.
    ///
    /// # Errors
    /// `nft` fails.
    pub fn heal(&self) -> Result<()> {
        self.is_cut.store(false, Ordering::Relaxed);
        self.fabric.heal()
    }

    /// Whether frames between some hosts are dropped.
    pub(crate) fn is_cut(&self) -> bool {
        self.is_cut.load(Ordering::Relaxed)
    }
}

/// Removes a lab's resources when dropped, even if setup was incomplete.
#[derive(Debug)]
struct Remains(Owner);

impl Drop for Remains {
    fn drop(&mut self) {
        if let Err(error) = wreck(&self.0) {
            eprintln!("cannot remove the lab {}: {error:#}", self.0);
        }
    }
}

/// Captures packet headers on the fabric from the start, to show the traffic that preceded a
/// failure.
fn sniff(fabric: &Namespace, directory: &Path) -> Result<Option<Job>> {
    if std::env::var_os("OVERLAYD_LAB_PCAP").is_some_and(|value| value == "0") {
        return Ok(None);
    }
    let jobs = directory.join("fabric");
    fs::create_dir(&jobs)?;
    let mut command = fabric.command("tcpdump");
    command.args([
        "-i",
        "br0",
        "--immediate-mode",
        "-U",
        "-n",
        "-s",
        "192",
        "-c",
        "500000",
        "-Z",
        "root",
        "-w",
    ]);
    command.arg(directory.join("fabric.pcap"));
    let mut job = Job::start(command, &jobs)?;
    let listening = job.until("that it listens", Duration::from_secs(10), |text| {
        text.contains("listening on").then_some(())
    });
    if listening.is_err() {
        bail!("tcpdump does not start: {}", job.stderr());
    }
    Ok(Some(job))
}
