//! Saves packet captures, links, FDB entries and rules when a test fails.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::Result;

use crate::host::Host;
use crate::lab::Lab;
use crate::laptop;
use crate::namespace::Namespace;
use crate::release::target_directory;

impl Lab {
    /// Saves diagnostics for a failed test, and returns their directory.
    ///
    /// # Errors
    /// The files cannot be written.
    pub fn capture(&self, test: &str) -> Result<PathBuf> {
        let place = target_directory()?
            .join("lab-failures")
            .join(test.replace(|c: char| !c.is_ascii_alphanumeric(), "-"));
        if place.exists() {
            fs::remove_dir_all(&place)?;
        }
        fs::create_dir_all(&place)?;
        namespace(self.fabric(), &place.join("fabric"))?;
        let pcap = self.directory().join("fabric.pcap");
        if pcap.exists() {
            fs::copy(pcap, place.join("fabric.pcap"))?;
        }
        for host in self.hosts() {
            save_host(host, &place.join(host.name()))?;
        }
        let laptop_jobs = self.directory().join(laptop::NAME).join("jobs");
        if laptop_jobs.exists() {
            copy_files(&laptop_jobs, &place.join(laptop::NAME))?;
        }
        Ok(place)
    }
}

fn save_host(host: &Host, place: &Path) -> Result<()> {
    namespace(host.namespace(), &place.join("host"))?;
    for hidden in host.hidden_namespaces() {
        let name = hidden
            .path()
            .file_name()
            .map(|name| name.to_string_lossy().into_owned())
            .unwrap_or_default();
        namespace(&hidden, &place.join(name))?;
    }
    copy_files(&host.jobs(), &place.join("jobs"))?;
    for entry in fs::read_dir(host.run_dir()).into_iter().flatten().flatten() {
        if entry.path().extension().is_some_and(|extension| extension == "log") {
            fs::copy(entry.path(), place.join(entry.file_name()))?;
        }
    }
    if host.has_agent() {
        for words in [
            &["status"][..],
            &["node", "ls"],
            &["network", "ls"],
            &["endpoint", "ls"],
            &["ipam", "status"],
            &["plan"],
        ] {
            let mut args = words.to_vec();
            args.push("--json");
            let answer = host
                .overlayd(&args)
                .map_or_else(|error| format!("{error:#}"), |done| done.to_string());
            fs::write(place.join(format!("{}.txt", words.join("-"))), answer)?;
        }
    }
    Ok(())
}

/// Saves a namespace's kernel state, one file per command.
fn namespace(of: &Namespace, place: &Path) -> Result<()> {
    fs::create_dir_all(place)?;
    for words in [
        &["ip", "-d", "-j", "-p", "link", "show"][..],
        &["ip", "-s", "addr", "show"],
        &["ip", "-d", "route", "show", "table", "all"],
        &["ip", "-6", "-d", "route", "show", "table", "all"],
        &["ip", "rule", "show"],
        &["ip", "neigh", "show"],
        &["bridge", "-d", "fdb", "show"],
        &["bridge", "-d", "link", "show"],
        &["nft", "list", "ruleset"],
        &["ss", "-anup"],
        &["ss", "-antp"],
        &["nstat", "-az"],
    ] {
        let answer = answer(of.command(words[0]).args(&words[1..]));
        fs::write(place.join(format!("{}.txt", words.join("-").replace("--", "-"))), answer)?;
    }
    Ok(())
}

/// Returns a command's output even if it fails, because partial diagnostics are still useful.
fn answer(command: &mut Command) -> Vec<u8> {
    match command.stdin(Stdio::null()).output() {
        Ok(done) => [done.stdout, done.stderr].concat(),
        Err(error) => error.to_string().into_bytes(),
    }
}

fn copy_files(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)?.flatten() {
        fs::copy(entry.path(), to.join(entry.file_name()))?;
    }
    Ok(())
}
