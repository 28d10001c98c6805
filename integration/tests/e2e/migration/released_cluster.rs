//! Unpacks a cluster from `tests/data`, and compares it with what its release listed.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use integration::{Host, Lab, Namespace, eventually};
use serde_json::Value;

use super::checks::{TIMEOUT, fetch, resolve};
use crate::discovery::get;
use crate::names::SERVER;

/// A release's data directories in `tests/data`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Archive {
    /// As the release wrote them.
    Original,
    /// After one start of 4d9c86c2, at the same protocol level.
    Upgraded,
}

pub(super) fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data").join(name)
}

pub(super) fn extract(lab: &Lab, archive: &str) -> Result<()> {
    let mut tar = lab.command("tar");
    tar.arg("-xf").arg(fixture(archive)).current_dir(lab.directory());
    ensure!(tar.status()?.success(), "cannot unpack {archive}");
    Ok(())
}

pub(super) fn deployed_project(host: &Host) -> Result<Value> {
    get(host, &host.run_dir().join("api.sock"), "/v1/projects/deployed")
}

/// The cluster of `tests/data`, running the binary under test.
pub(super) struct ReleasedCluster {
    /// The release's output for each list command.
    pub(super) listing: Value,
    /// The protocol level, if the release listed one.
    pub(super) stored_level: Option<u64>,
    /// The namespaces of the endpoints that were attached by path.
    namespaces: Vec<(&'static str, Namespace)>,
}

impl ReleasedCluster {
    pub(super) fn unpack(lab: &Lab, commit: &str, archive: Archive) -> Result<Self> {
        let file = match archive {
            Archive::Original => format!("{commit}.tar.xz"),
            Archive::Upgraded => format!("{commit}-4d9c86c2.tar.xz"),
        };
        extract(lab, &file)?;
        // The listing has paths below the directory that generate.sh used.
        let listing = fs::read_to_string(fixture(&format!("{commit}.json")))?
            .replace("/run/ovt", &lab.directory().to_string_lossy());
        let mut listing: Value = serde_json::from_str(&listing)?;
        if archive == Archive::Upgraded {
            remove_exited_endpoints(&mut listing)?;
        }
        let cluster = listing["status"]["cluster"].as_object_mut().context("no cluster")?;
        let stored_level = cluster.remove("level").and_then(|level| level.as_u64());
        Ok(Self { listing, stored_level, namespaces: Vec::new() })
    }

    /// Compares each host's data with the listing, then starts both hosts and checks the names and
    /// ports that all releases have.
    pub(super) fn open(lab: &Lab, commit: &str, archive: Archive) -> Result<Self> {
        let mut cluster = Self::unpack(lab, commit, archive)?;
        cluster.mount_sandboxes(lab)?;

        // Start the hosts one at a time, so that neither can get records from the other. A host
        // writes nothing until it has reached a peer after booting, so the endpoints whose
        // processes are gone are still listed.
        let (h1, h2) = (lab.host(1), lab.host(2));
        h2.start_agent(&[])?;
        cluster.compare(h2)?;
        h2.expect_problem("waiting_for_peer", true)?;
        h2.stop_agent()?;
        h1.start_agent(&[])?;
        cluster.compare(h1)?;
        h1.expect_problem("waiting_for_peer", true)?;
        h2.start_agent(&[])?;
        lab.all_alive()?;
        for host in [h1, h2] {
            host.expect_problem("waiting_for_peer", false)?;
        }

        let mut server = cluster.namespace("web1")?.command(SERVER[0]);
        server.args(&SERVER[1..]).current_dir(h1.home());
        let _server = h1.spawn_command(server)?;
        let client = cluster.namespace("client")?;
        for name in ["web1", "www", "web"] {
            eventually(&format!("{name} serves"), TIMEOUT, || {
                fetch(client, &resolve(client, name)?)
            })?;
        }
        for port in [format!("{}:8081", h1.address()), format!("{}:8080", h2.address())] {
            eventually(&format!("{port} is published"), TIMEOUT, || fetch(lab.fabric(), &port))?;
        }
        Ok(cluster)
    }

    /// Provides a namespace at each stored path, and mounts it in the run directory as the release
    /// had it.
    fn mount_sandboxes(&mut self, lab: &Lab) -> Result<()> {
        let attached = [
            (1, "web1", "name", "web1"),
            (1, "vault", "name", "vault"),
            (2, "reader", "name", "reader"),
            (2, "dotted", "name", "api.example"),
            (2, "client", "aliases", "client"),
        ];
        for (number, file, field, value) in attached {
            let mut endpoints = self.listing["endpoint"].as_array().into_iter().flatten();
            let is_it = |one: &&Value| one[field] == value || one[field][0] == value;
            let Some(id) = endpoints.find(is_it).and_then(|one| one["id"].as_str()) else {
                continue;
            };
            let (host, namespace) = (lab.host(number), lab.namespace(file)?);
            symlink(namespace.path(), host.home().join(format!("{file}.netns")))?;
            let mounts = host.run_dir().join("netns");
            fs::create_dir_all(&mounts)?;
            let mount = mounts.join(format!("sb-{}", &id[..8]));
            fs::write(&mount, "")?;
            let mut bind = lab.command("mount");
            ensure!(bind.arg("--bind").arg(namespace.path()).arg(mount).status()?.success());
            self.namespaces.push((file, namespace));
        }
        Ok(())
    }

    pub(super) fn compare(&self, host: &Host) -> Result<()> {
        for (command, listed) in self.listing.as_object().context("not an object")? {
            let mut listed = listed.clone();
            let found = match command.as_str() {
                "status" => host.json(&["status"])?,
                "project" => deployed_project(host)?,
                _ => host.json(&[command, "ls"])?,
            };
            // The listing comes from h1.
            if command == "endpoint" && host.name() != "h1" {
                remove_fields(&mut listed, &LOCAL_ENDPOINT_FIELDS);
            }
            ensure_contains(&found, &listed, &format!("{}: {command}", host.name()))?;
        }
        Ok(())
    }

    pub(super) fn id(&self, command: &str, name: &str) -> Result<&str> {
        let mut items = self.listing[command].as_array().into_iter().flatten();
        let id = items.find(|item| item["name"] == name).and_then(|item| item["id"].as_str());
        id.with_context(|| format!("no {command} {name} is listed"))
    }

    pub(super) fn namespace(&self, name: &str) -> Result<&Namespace> {
        let found = self.namespaces.iter().find(|(known, _)| *known == name);
        found.map(|(_, namespace)| namespace).with_context(|| format!("no endpoint {name}"))
    }
}

/// The fields that only an endpoint's own host knows.
pub(super) const LOCAL_ENDPOINT_FIELDS: [&str; 3] = ["pid", "ifname", "netns"];

/// Removes the endpoints whose processes did not survive the boot in `upgrade.sh`, and the fields
/// that count them.
fn remove_exited_endpoints(listing: &mut Value) -> Result<()> {
    let endpoints = listing["endpoint"].as_array_mut().context("no endpoints are listed")?;
    endpoints.retain(|endpoint| {
        let name = endpoint["name"].as_str().unwrap_or_default();
        !["job", "container"].contains(&name) && !name.starts_with("deployed-")
    });
    remove_fields(&mut listing["network"], &["endpoints"]);
    remove_fields(&mut listing["service"], &["backends", "missing", "failover"]);
    Ok(())
}

pub(super) fn remove_fields(list: &mut Value, fields: &[&str]) {
    for item in list.as_array_mut().into_iter().flatten().filter_map(Value::as_object_mut) {
        item.retain(|field, _| !fields.contains(&field.as_str()));
    }
}

/// Requires `found` to equal `expected`, except that its objects may have more fields.
pub(super) fn ensure_contains(found: &Value, expected: &Value, path: &str) -> Result<()> {
    match (found, expected) {
        (Value::Object(found), Value::Object(expected)) if !path.ends_with(".labels") => {
            for (field, expected) in expected {
                let path = format!("{path}.{field}");
                let found = found.get(field).with_context(|| format!("{path} is missing"))?;
                ensure_contains(found, expected, &path)?;
            }
        }
        (Value::Array(found), Value::Array(expected)) if found.len() == expected.len() => {
            for (index, (found, expected)) in found.iter().zip(expected).enumerate() {
                ensure_contains(found, expected, &format!("{path}[{index}]"))?;
            }
        }
        _ => ensure!(found == expected, "{path} is {found}, and the release listed {expected}"),
    }
    Ok(())
}
