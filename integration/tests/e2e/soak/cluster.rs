//! Three systemd machines with small disks, and the operator's laptop.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use integration::{Finished, Lab, Laptop, eventually};
use serde_json::{Value, json};

use crate::machine::{self, Machine, Nic, boot_all, disk, package, share_binary, shared};

pub(super) const HOSTS: [usize; 3] = [1, 2, 3];
/// The manager that the laptop connects to.
pub(super) const DEPLOYING_HOST: usize = 1;
/// A manager that stays up until the blackout, so that leaks accumulate there.
pub(super) const LONG_RUNNING_HOST: usize = 2;
/// The only node with the worker role.
pub(super) const DATABASE_HOST: usize = 3;

pub(super) struct Cluster<'a> {
    pub(super) lab: &'a Lab,
    pub(super) laptop: Laptop<'a>,
    /// The machines that have power, by host number.
    machines: BTreeMap<usize, Machine<'a>>,
    nics: Vec<Nic<'a>>,
}

impl<'a> Cluster<'a> {
    pub(super) fn boot(lab: &'a Lab) -> Result<Self> {
        let laptop = Laptop::new(lab)?;
        package(lab, "tar", &share_binary(lab)?, &laptop.home().join("dist"))?;
        for host in lab.hosts() {
            let disk = disk(lab, host)?;
            let options = format!("remount,size={DISK_BYTES}");
            host.exec(&["mount", "-o", &options, &disk.to_string_lossy()])?;
            fs::create_dir_all(disk.join("up/etc"))?;
            fs::write(disk.join("up/etc/resolv.conf"), format!("nameserver {}\n", lab.router()))?;
            // The journal is on another disk, so that it records a full one.
            let journal = format!("journal-{}", host.name());
            fs::create_dir(shared(lab).join(&journal))?;
            fs::create_dir_all(disk.join("up/var/log"))?;
            symlink(format!("/mnt/{journal}"), disk.join("up/var/log/journal"))?;
        }
        let machines = HOSTS.into_iter().zip(boot_all(lab, &laptop)?).collect();
        let nics = lab.hosts().iter().map(|host| Nic::new(lab, host)).collect();
        Ok(Self { lab, laptop, machines, nics })
    }

    /// Installs overlayd on all hosts, and joins them. The paths to the database's host are
    /// encrypted, and the path between the other two is plain.
    pub(super) fn install(&self) -> Result<()> {
        let trusted = [DEPLOYING_HOST, LONG_RUNNING_HOST]
            .map(|host| format!("{}/32", self.lab.host(host).address()))
            .join(",");
        for (host, flags) in [
            (DEPLOYING_HOST, &["--init", "--trusted", &trusted][..]),
            (LONG_RUNNING_HOST, &["--role=manager"]),
            (DATABASE_HOST, &["--role=worker"]),
        ] {
            let login = format!("root@{}", self.lab.host(host).address());
            self.overlayd(&[&["node", "add"], flags, &["--from", "dist/", &login]].concat())?
                .ok()?;
        }
        let [plain, encrypted] =
            [LONG_RUNNING_HOST, DATABASE_HOST].map(|host| self.node_name(host));
        eventually("one path is plain, and one encrypted", COMMAND_TIMEOUT, || {
            let status = self.sh(DEPLOYING_HOST, "overlayd status --local --json")?;
            let paths = serde_json::from_str::<Value>(&status)?["paths"].take();
            ensure!(
                paths["plain"] == json!([plain]) && paths["encrypted"] == json!([encrypted]),
                "{paths}"
            );
            Ok(())
        })
    }

    /// Runs `overlayd` on the laptop.
    pub(super) fn overlayd(&self, args: &[&str]) -> Result<Finished> {
        self.laptop.spawn(args)?.wait(COMMAND_TIMEOUT)
    }

    /// Runs a script on a host, and returns its stdout.
    pub(super) fn sh(&self, host: usize, script: &str) -> Result<String> {
        let machine = self.machines.get(&host).with_context(|| format!("h{host} is off"))?;
        let finished =
            machine.spawn(&["env", "HOME=/root", "sh", "-ec", script])?.wait(COMMAND_TIMEOUT);
        finished.and_then(Finished::ok).with_context(|| format!("on h{host}"))
    }

    pub(super) fn node_name(&self, host: usize) -> String {
        machine::name(self.lab, self.lab.host(host))
    }

    pub(super) fn shut_down(&mut self, host: usize) -> Result<()> {
        self.machines.remove(&host).context("the host is already off")?.shut_down()?;
        self.nics[host - 1].unplug()
    }

    /// Takes the link down first, so that no peer gets a reset.
    pub(super) fn power_off(&mut self, host: usize) -> Result<()> {
        self.lab.fabric().ip(&["link", "set", self.lab.host(host).name(), "down"])?;
        self.machines.remove(&host);
        self.nics[host - 1].unplug()
    }

    pub(super) fn power_on(&mut self, host: usize) -> Result<()> {
        self.lab.fabric().ip(&["link", "set", self.lab.host(host).name(), "up"])?;
        self.machines.insert(host, self.nics[host - 1].boot()?);
        Ok(())
    }

    /// Fills the tmpfs that holds all files of a host.
    pub(super) fn fill_disk(&self, host: usize) -> Result<()> {
        let mut filler = File::options().create(true).append(true).open(self.filler(host)?)?;
        match io::copy(&mut io::repeat(0).take(DISK_BYTES), &mut filler) {
            Err(error) if error.kind() == ErrorKind::StorageFull => Ok(()),
            other => bail!("the disk of h{host} did not fill up: {other:?}"),
        }
    }

    pub(super) fn free_disk(&self, host: usize) -> Result<()> {
        Ok(fs::remove_file(self.filler(host)?)?)
    }

    fn filler(&self, host: usize) -> Result<PathBuf> {
        Ok(disk(self.lab, self.lab.host(host))?.join("ovt-filler"))
    }

    pub(super) fn print_diagnostics(&self) {
        let print = |title: &str, output: Result<String>| {
            println!("==== {title}\n{}", output.unwrap_or_else(|error| format!("{error:#}")));
        };
        print("stack ps", self.overlayd(&["stack", "ps", "shop"]).and_then(Finished::ok));
        for host in HOSTS {
            print(&format!("h{host}"), self.sh(host, include_str!("diagnose.sh")));
        }
    }
}

const DISK_BYTES: u64 = 1 << 30;
const COMMAND_TIMEOUT: Duration = Duration::from_secs(200);
