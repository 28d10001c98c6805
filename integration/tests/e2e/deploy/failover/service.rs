//! A deployed service, as Docker and the agents report it.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Engine, Host, HttpClient, HttpLoad, Lab, eventually};
use serde_json::Value;

use crate::deploy::fleet::{Fleet, SITE};
use crate::discovery_traefik::addresses;
use crate::docker::TIMEOUT;
use crate::services::write;

/// `web` serves its container's short ID. It does not listen while `/hold` exists.
const ANCHORS: &str = r#"
x-quick: &quick {update_config: {monitor: 100ms}}
x-unchecked: &unchecked
  <<: *idle
  command:
    - sh
    - -c
    - |
      while test -e /hold; do sleep 0.2; done
      echo $$HOSTNAME >/tmp/index.html
      exec httpd -f -p 80 -h /tmp
  deploy: *quick
x-web: &web
  <<: *unchecked
  healthcheck: {test: "busybox wget -qO- http://127.0.0.1/", interval: 2s, retries: 300}
"#;

/// Prepends [`ANCHORS`] to a stack.
pub(super) fn with_anchors(stack: &str) -> String {
    format!("{ANCHORS}{stack}")
}

/// Starts a fleet whose only manager is host 1.
pub(super) fn fleet_with_one_manager(lab: &Lab) -> Result<Fleet<'_>> {
    let fleet = Fleet::start(lab)?;
    fleet.overlayd(1, &["node", "demote", "h2"])?.ok()?;
    lab.converged()?;
    Ok(fleet)
}

/// Waits until `observer` reports a node in this state.
pub(super) fn sees_node(observer: &Host, node: &str, state: &str) -> Result<()> {
    eventually(&format!("{node} is {state}"), TIMEOUT, || {
        let found = observer.json(&["node", "inspect", node])?;
        ensure!(found["state"] == state, "{found}");
        Ok(())
    })
}

/// A service of the project `shop`.
pub(super) struct Service<'a> {
    fleet: &'a Fleet<'a>,
    name: &'a str,
}

impl<'a> Service<'a> {
    pub(super) fn new(fleet: &'a Fleet<'a>, name: &'a str) -> Self {
        Self { fleet, name }
    }

    /// Its containers on the hosts whose Docker daemon runs, in the order of the hosts.
    pub(super) fn containers(&self) -> Result<Vec<Container<'a>>> {
        let filter = format!("label=com.docker.compose.service={}", self.name);
        let format = r#"{{.ID}},{{.State}},{{.Label "overlayd.standby"}}"#;
        let mut containers = Vec::new();
        for engine in self.fleet.engines.iter().filter(|engine| engine.is_running()) {
            let listing =
                engine.docker(&["ps", "--all", "--filter", &filter, "--format", format])?;
            containers.extend(listing.lines().map(|line| Container {
                engine,
                id: line[..12].to_owned(),
                is_running: line.contains(",running,"),
                is_standby: line.ends_with(",true"),
            }));
        }
        Ok(containers)
    }

    /// Waits until Docker runs exactly these numbers of containers. Returns the replicas, followed
    /// by the standbys.
    pub(super) fn runs(&self, replicas: usize, standbys: usize) -> Result<Vec<Container<'a>>> {
        let what = format!("{} runs {replicas} replicas and {standbys} standbys", self.name);
        eventually(&what, TIMEOUT, || {
            let mut running = self.containers()?;
            running.retain(|container| container.is_running);
            running.sort_by_key(|container| container.is_standby);
            let regular = running.partition_point(|container| !container.is_standby);
            let counts = (regular, running.len() - regular);
            ensure!(counts == (replicas, standbys), "{counts:?}: {}", self.inspect()?);
            Ok(running)
        })
    }

    /// `service inspect` on the first host that has an agent.
    pub(super) fn inspect(&self) -> Result<Value> {
        let host = self.fleet.lab.hosts().iter().find(|host| host.has_agent());
        host.context("no agent runs")?.json(&["service", "inspect", &format!("shop_{}", self.name)])
    }

    /// Waits until `count` backends get traffic, and no replica is missing.
    pub(super) fn has_ready(&self, count: usize) -> Result<()> {
        eventually(&format!("{} has {count} ready backends", self.name), TIMEOUT, || {
            let service = self.inspect()?;
            ensure!(service["ready"] == count && service["missing"] == 0, "{service}");
            Ok(())
        })
    }

    /// Waits until the standbys have these states, in the order of their ranks.
    pub(super) fn reports(&self, states: &[&str]) -> Result<()> {
        eventually(&format!("the standbys of {} are {states:?}", self.name), TIMEOUT, || {
            let listed = self.listed_standbys()?;
            ensure!(listed.iter().map(|standby| &standby["state"]).eq(states), "{listed:?}");
            Ok(())
        })
    }

    /// Waits until there are standbys and all are idle. Returns them in the order of their ranks.
    pub(super) fn idle_standbys(&self) -> Result<Vec<Container<'a>>> {
        eventually(&format!("the standbys of {} are idle", self.name), TIMEOUT, || {
            let listed = self.listed_standbys()?;
            let are_idle = listed.iter().all(|standby| standby["state"] == "idle");
            ensure!(are_idle && !listed.is_empty(), "{listed:?}");
            let ids = || listed.iter().map(|standby| &standby["container"]);
            let mut found = self.containers()?;
            found.retain(|container| container.is_standby);
            found.sort_by_key(|container| ids().position(|id| *id == container.id));
            let found_ids: Vec<_> = found.iter().map(|container| &container.id).collect();
            ensure!(ids().eq(found_ids.iter().copied()), "Docker has {found_ids:?}: {listed:?}");
            ensure!(found.iter().all(|container| !container.is_running), "an idle standby runs");
            Ok(found)
        })
    }

    fn listed_standbys(&self) -> Result<Vec<Value>> {
        let service = self.inspect()?;
        service["failover"]["standbys"].as_array().cloned().with_context(|| service.to_string())
    }
}

/// A container, with its state at the time of the listing.
#[derive(Clone)]
pub(super) struct Container<'a> {
    pub(super) engine: &'a Engine<'a>,
    pub(super) id: String,
    is_running: bool,
    is_standby: bool,
}

impl Container<'_> {
    pub(super) fn node(&self) -> &str {
        self.engine.host.name()
    }

    /// Runs `docker` with these arguments and the container's ID.
    pub(super) fn docker(&self, args: &[&str]) -> Result<String> {
        self.engine.docker(&[args, &[&self.id]].concat())
    }

    /// A field of `docker inspect`, such as `State.Status`.
    pub(super) fn field(&self, path: &str) -> Result<String> {
        self.docker(&["inspect", "--format", &format!("{{{{.{path}}}}}")])
    }

    pub(super) fn exec(&self, script: &str) -> Result<String> {
        self.engine.docker(&["exec", &self.id, "sh", "-c", script])
    }

    /// Puts an empty file at `path`. The container may be stopped.
    pub(super) fn put_empty_file(&self, path: &str) -> Result<()> {
        let file = write(self.engine.host, "empty", "")?;
        self.engine.docker(&["cp", &file, &format!("{}:{path}", self.id)]).map(drop)
    }
}

/// Waits until port 80 of each of `hosts` forwards to all of `containers` and to no other. Then
/// starts steady requests to those hosts.
pub(super) fn load_on(lab: &Lab, hosts: &[usize], containers: &[Container]) -> Result<HttpLoad> {
    let all = addresses(lab)?;
    let addresses: Vec<_> = hosts.iter().map(|host| all[host - 1]).collect();
    addresses.iter().try_for_each(|address| is_served_by(lab, *address, SITE, containers))?;
    Ok(HttpLoad::without_keep_alive(lab.fabric(), &addresses, SITE))
}

/// Waits until a series of requests reaches all of `containers` and no other, without a failure.
pub(super) fn is_served_by(
    lab: &Lab,
    address: SocketAddr,
    site: &str,
    containers: &[Container],
) -> Result<()> {
    let ids: BTreeSet<_> = containers.iter().map(|container| container.id.clone()).collect();
    eventually(&format!("{ids:?} serve {site} at {address}"), TIMEOUT, || {
        let request = |_| {
            let mut client = HttpClient::connect(lab.fabric(), address, Duration::from_secs(3))?;
            Ok(client.get(site, "/")?.trim().to_owned())
        };
        let pages = (0..40).map(request).collect::<Result<BTreeSet<_>>>()?;
        ensure!(pages == ids, "{pages:?}");
        Ok(())
    })
}
