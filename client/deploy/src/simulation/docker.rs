//! The model of one Docker daemon.
//!
//! A container's variable `PAGE` names its version and decides how it behaves, as in the end-to-end
//! tests. Its state is a function of time, so the model needs no timers.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::LazyLock;
use std::time::{Duration, UNIX_EPOCH};

use api::compose::{SERVICE, STANDBY};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::copies::CopiedFiles;

/// The only project that has containers, services and networks.
pub(super) const SHOP: &str = "shop";
/// How long a working server takes to listen and to pass its health check, and a job to finish.
pub(super) const START_TIME: Duration = Duration::from_millis(600);
/// How long a job with a `long` page runs. It exceeds the time that an update needs to stop a replica.
const LONG_WORK_TIME: Duration = Duration::from_secs(8);
/// A crashing container runs for the first part of each period, and then waits for its restart.
const CRASH_TIME: Duration = Duration::from_millis(150);
pub(super) const CRASH_PERIOD: Duration = Duration::from_millis(700);

/// The writes in each volume.
pub(super) type Contents = BTreeMap<String, BTreeSet<String>>;

/// The files of a project's releases, by digest.
pub(super) type Releases = BTreeMap<String, Rc<str>>;

/// What a container does once it is started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Behaviour {
    Serves,
    Finishes,
    /// It exits with code 1 at the end of its work.
    Fails,
    Crashes,
    IsUnhealthy,
}

/// Docker's status of a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Status {
    Created,
    Running,
    Restarting,
    Exited(i32),
}

/// The settings of a container that cannot change.
#[derive(Clone, Debug, Default)]
pub(super) struct Spec {
    pub(super) labels: BTreeMap<String, String>,
    pub(super) variables: BTreeMap<String, String>,
    pub(super) command: Vec<String>,
    pub(super) networks: BTreeSet<String>,
    /// Volume names by target. All are writable.
    pub(super) volumes: BTreeMap<String, String>,
    /// Host paths by target.
    pub(super) binds: BTreeMap<String, String>,
    /// The ID of the container whose network namespace this one uses.
    pub(super) owner: Option<String>,
    pub(super) has_check: bool,
}

#[derive(Clone, Debug)]
pub(super) struct Container {
    pub(super) id: String,
    pub(super) name: String,
    pub(super) spec: Rc<Spec>,
    pub(super) restart_policy: String,
    pub(super) behaviour: Behaviour,
    /// Its behaviour from its next start on, if that differs.
    pub(super) next_behaviour: Option<Behaviour>,
    /// Whether Docker's log of its health checks has a success from an earlier run or behaviour.
    pub(super) was_healthy: bool,
    /// How long it runs, if it finishes or fails.
    pub(super) work_time: Duration,
    pub(super) started: Option<Instant>,
    pub(super) stopped: Option<Instant>,
    pub(super) is_paused: bool,
    /// How often Docker has restarted a container that works otherwise.
    pub(super) crashes: u32,
    /// The changes of the drain state since the start.
    pub(super) drains: Vec<(Instant, bool)>,
}

impl Container {
    pub(super) fn service(&self) -> &str {
        &self.spec.labels[SERVICE]
    }

    pub(super) fn short_id(&self) -> String {
        self.id[..12].to_owned()
    }

    /// The name by which the output must call it.
    pub(super) fn replica(&self, node: &str) -> String {
        let label = |key| self.spec.labels.get(key).map_or("", String::as_str);
        let service = &format!("{}_{}", label(api::compose::PROJECT), self.service());
        let slot = label(crate::model::SLOT_LABEL).parse().ok();
        let name = crate::ReplicaName { service, slot, is_standby: self.is_standby(), node };
        crate::model::unique_name(name, label(crate::model::MODE_LABEL), &self.id)
    }

    pub(super) fn is_standby(&self) -> bool {
        self.spec.labels.contains_key(STANDBY)
    }

    pub(super) fn variable(&self, name: &str) -> &str {
        self.spec.variables.get(name).map_or("", String::as_str)
    }

    /// A text that differs for each start.
    pub(super) fn started_at(&self) -> String {
        timestamp(self.started)
    }

    fn finished_at(&self, now: Instant) -> String {
        let is_done = matches!(self.status(now), Status::Exited(0 | 1));
        let done = self.started.map(|started| started + self.work_time).filter(|_| is_done);
        timestamp(self.stopped.or(done))
    }

    pub(super) fn page(&self) -> &str {
        self.variable("PAGE")
    }

    pub(super) fn status(&self, at: Instant) -> Status {
        let Some(uptime) = self.started.and_then(|started| at.checked_duration_since(started))
        else {
            return Status::Created;
        };
        let is_in_backoff = uptime.as_millis() % CRASH_PERIOD.as_millis() >= CRASH_TIME.as_millis();
        let is_done = self.has_run_for(self.work_time, at);
        match self.behaviour {
            Behaviour::Finishes if is_done => Status::Exited(0),
            Behaviour::Fails if is_done => Status::Exited(1),
            Behaviour::Crashes if self.stopped.is_some_and(|end| end <= at) => Status::Exited(3),
            _ if self.stopped.is_some_and(|end| end <= at) => Status::Exited(137),
            Behaviour::Crashes if self.restart_policy == "no" && uptime >= CRASH_TIME => {
                Status::Exited(3)
            }
            Behaviour::Crashes if is_in_backoff => Status::Restarting,
            _ => Status::Running,
        }
    }

    /// Whether `duration` has passed since the last start, and before any stop.
    fn has_run_for(&self, duration: Duration, at: Instant) -> bool {
        let end = self.stopped.map_or(at, |stopped| stopped.min(at));
        self.started.is_some_and(|started| started + duration <= end)
    }

    /// Whether the container runs or is about to restart.
    pub(super) fn is_active(&self, at: Instant) -> bool {
        matches!(self.status(at), Status::Running | Status::Restarting)
    }

    /// Whether the container responds to requests.
    pub(super) fn works(&self, at: Instant) -> bool {
        self.behaviour == Behaviour::Serves
            && !self.is_paused
            && self.status(at) == Status::Running
            && self.started.is_some_and(|started| started + START_TIME <= at)
    }

    /// The result of the health check, as the agent's API names it.
    pub(super) fn health(&self, at: Instant) -> &'static str {
        let has_verdict = self.started.is_some_and(|started| started + START_TIME <= at);
        match self.behaviour {
            _ if !self.spec.has_check => "unchecked",
            _ if self.works(at) => "healthy",
            Behaviour::IsUnhealthy if has_verdict => "unhealthy",
            _ => "starting",
        }
    }

    pub(super) fn has_been_healthy(&self, at: Instant) -> bool {
        self.was_healthy
            || (self.behaviour == Behaviour::Serves && self.has_run_for(START_TIME, at))
    }

    /// Docker's log of the health checks, with one entry for each kind of result.
    fn health_log(&self, at: Instant) -> Vec<Value> {
        let mut log = Vec::new();
        if self.has_been_healthy(at) {
            log.push(json!({"ExitCode": 0}));
        }
        if self.behaviour == Behaviour::IsUnhealthy && self.has_run_for(START_TIME, at) {
            log.push(json!({"ExitCode": 1}));
        }
        log
    }

    pub(super) fn is_draining(&self, at: Instant) -> bool {
        self.drains.iter().rfind(|(since, _)| *since <= at).is_some_and(|(_, draining)| *draining)
    }

    /// The output of `docker container inspect`.
    pub(super) fn inspect(&self, now: Instant) -> Value {
        let Spec { labels, variables, command, networks, volumes, binds, owner, has_check } =
            &*self.spec;
        let (status, code) = match self.status(now) {
            Status::Created => ("created", 0),
            Status::Running if self.is_paused => ("paused", 0),
            Status::Running => ("running", 0),
            Status::Restarting => ("restarting", 3),
            Status::Exited(code) => ("exited", code),
        };
        let uptime = self.started.map(|started| self.stopped.unwrap_or(now) - started);
        let restarts = match (self.behaviour, uptime) {
            (Behaviour::Crashes, Some(uptime)) if self.restart_policy != "no" => {
                (uptime + CRASH_PERIOD - CRASH_TIME).as_millis() / CRASH_PERIOD.as_millis()
            }
            _ => self.crashes.into(),
        };
        let health = match status {
            "running" => self.health(now),
            _ => "unhealthy",
        };
        let log = self.health_log(now);
        let stated =
            binds.iter().map(|(at, path)| json!({"Type": "bind", "Source": path, "Target": at}));
        let volumes = volumes.iter().map(|(at, name)| ("volume", "Name", at, name));
        let binds = binds.iter().map(|(at, path)| ("bind", "Source", at, path));
        let mounts = volumes.chain(binds).map(|(kind, key, target, source)| {
            json!({"Type": kind, key: source, "Destination": target, "RW": kind == "volume"})
        });
        let mode = owner.as_ref().map(|id| format!("container:{id}"));
        json!({
            "Id": self.id,
            "Name": format!("/{}", self.name),
            "Image": IMAGE_ID,
            "RestartCount": restarts as u64,
            "State": {
                "Status": status,
                "ExitCode": code,
                "StartedAt": self.started_at(),
                "FinishedAt": self.finished_at(now),
                "Health": (*has_check && self.started.is_some()).then(|| json!({"Status": health, "Log": log})),
            },
            "Config": {
                "Image": "app",
                "Cmd": command,
                "Labels": labels,
                "Env": Vec::from_iter(variables.iter().map(|(key, text)| format!("{key}={text}"))),
                "Healthcheck": has_check.then(|| json!({"Test": ["CMD"], "Interval": 1, "Timeout": 1})),
            },
            "HostConfig": {
                "RestartPolicy": {"Name": self.restart_policy},
                "Mounts": Vec::from_iter(stated),
                "NetworkMode": mode.as_ref().or(networks.first()),
            },
            "NetworkSettings": {"Networks": Value::from_iter(networks.iter().map(|name| (name, json!({}))))},
            "Mounts": Vec::from_iter(mounts),
        })
    }
}

/// A time as Docker prints it. The model's calendar starts shortly before the first call.
fn timestamp(at: Option<Instant>) -> String {
    static EPOCH: LazyLock<std::time::Instant> =
        LazyLock::new(|| std::time::Instant::now() - super::FOREVER);
    let Some(at) = at else { return "0001-01-01T00:00:00Z".into() };
    humantime::format_rfc3339_nanos(UNIX_EPOCH + (at.into_std() - *EPOCH)).to_string()
}

/// The ID of the only image.
pub(super) const IMAGE_ID: &str =
    "sha256:1111111111111111111111111111111111111111111111111111111111111111";

/// A daemon, with the files that `up` keeps on its host.
#[derive(Clone, Debug, Default)]
pub(super) struct Docker {
    pub(super) containers: Vec<Container>,
    /// The removed containers, which other hosts may still list as backends.
    pub(super) removed: Vec<Container>,
    /// The short IDs of those that a prune has removed.
    pub(super) pruned: BTreeSet<String>,
    pub(super) volumes: BTreeSet<String>,
    pub(super) contents: Contents,
    /// The volumes on which a container that starts is unhealthy.
    pub(super) damaged_volumes: BTreeSet<String>,
    /// All writes to its volumes, each starting with the path in the container.
    pub(super) writes: Vec<String>,
    /// The container that copies volumes, with those that it mounts.
    pub(super) helper: Option<(String, Vec<String>)>,
    pub(super) has_rsync: bool,
    /// The version of each Compose command, if the host does not just have a current plugin.
    pub(super) compose_versions: BTreeMap<&'static str, &'static str>,
    /// Whether the SSH user cannot write to the shared directory.
    pub(super) denies_shared_directory: bool,
    /// The mounts of each one-off container that has started.
    pub(super) one_off_runs: Vec<Rc<Spec>>,
    /// The Compose file of one, while it exists.
    pub(super) one_off_file: Option<String>,
    /// The project's unused bridge networks.
    pub(super) bridges: BTreeSet<String>,
    /// Whether the host has the image under its name.
    pub(super) has_image: bool,
    /// The paths of the image's `VOLUME` instructions.
    pub(super) image_volumes: Vec<&'static str>,
    /// Whether Docker reports only the ID of the image, as the containerd store may.
    pub(super) image_lacks_details: bool,
    pub(super) release_tags: BTreeSet<String>,
    /// The tag that parking gave the image while it had no name.
    pub(super) parked_tag: Option<String>,
    /// The names under which the image was delivered.
    pub(super) delivered_names: BTreeSet<String>,
    /// The contents of seeded files and of the records of image origins.
    pub(super) files: BTreeMap<String, String>,
    /// What `stat` prints for some of the `files`: the inode, the time of birth and the `ctime`.
    pub(super) file_stats: BTreeMap<String, String>,
    /// Whether it mounts the file system of the project's directory.
    pub(super) shares_project: bool,
    /// Whether it has saved logs of removed containers.
    pub(super) has_logs: bool,
    /// The saved releases of [`SHOP`].
    pub(super) releases: Releases,
    /// The same for the store of secrets and the other projects, by name.
    pub(super) other_releases: BTreeMap<String, Releases>,
    /// The file with the keys of jobs.
    pub(super) job_keys: String,
    /// The directories with copied files.
    pub(super) copies: BTreeMap<String, CopiedFiles>,
    /// The snapshots of parked containers, by ID.
    pub(super) snapshots: BTreeMap<String, String>,
}

impl Docker {
    pub(super) fn releases_of(&self, project: &str) -> &Releases {
        const NONE: &Releases = &BTreeMap::new();
        if project == SHOP {
            &self.releases
        } else {
            self.other_releases.get(project).unwrap_or(NONE)
        }
    }

    pub(super) fn releases_mut(&mut self, project: &str) -> &mut Releases {
        if project == SHOP {
            &mut self.releases
        } else {
            self.other_releases.entry(project.into()).or_default()
        }
    }

    /// The content of a copied file.
    pub(super) fn copied_file(&self, path: &str) -> Option<&str> {
        let (directory, name) = path.rsplit_once('/')?;
        self.copies.get(directory)?.content(name)
    }

    pub(super) fn get(&self, id: &str) -> Result<&Container, String> {
        let found = self.containers.iter().find(|container| container.id == id);
        found.ok_or_else(|| format!("No such container: {id}"))
    }

    pub(super) fn find(&mut self, id: &str) -> Result<&mut Container, String> {
        let found = self.containers.iter_mut().find(|container| container.id == id);
        found.ok_or_else(|| format!("No such container: {id}"))
    }

    pub(super) fn create(
        &mut self,
        id: String,
        name: String,
        restart_policy: String,
        spec: Spec,
    ) -> Result<(), String> {
        self.check_name(&name)?;
        let page = spec.variables["PAGE"].as_str();
        let work_time = if page.contains("long") { LONG_WORK_TIME } else { START_TIME };
        let behaviour = match page {
            page if page.contains("broken") => Behaviour::Crashes,
            page if page.contains("sick") => Behaviour::IsUnhealthy,
            page if page.contains("failing job") => Behaviour::Fails,
            page if page.contains("job") => Behaviour::Finishes,
            _ => Behaviour::Serves,
        };
        self.volumes.extend(spec.volumes.values().cloned());
        let spec = Rc::new(spec);
        let started = None;
        let stopped = None;
        let drains = Vec::new();
        let container = Container {
            id,
            name,
            spec,
            restart_policy,
            behaviour,
            next_behaviour: None,
            was_healthy: false,
            work_time,
            started,
            stopped,
            is_paused: false,
            crashes: 0,
            drains,
        };
        self.containers.push(container);
        Ok(())
    }

    pub(super) fn start(&mut self, id: &str) -> Result<(), String> {
        let now = Instant::now();
        let spec = self.find(id)?.spec.clone();
        if let Some(owner) = &spec.owner
            && !self.find(owner)?.is_active(now)
        {
            return Err(format!("cannot join network of a non running container: {owner}"));
        }
        let is_copied = |path: &String| self.copies.keys().any(|copy| path.starts_with(copy));
        // Docker creates the source of any other bind mount.
        let mut copies = spec.binds.values().filter(|path| path.contains("/files/"));
        if let Some(path) = copies.find(|path| !is_copied(path)) {
            return Err(format!("bind source path does not exist: {path}"));
        }
        let has_damaged_data =
            spec.volumes.values().any(|name| self.damaged_volumes.contains(name));
        let container = self.find(id)?;
        if !container.is_active(now) {
            container.was_healthy = container.has_been_healthy(now);
            if has_damaged_data {
                container.behaviour = Behaviour::IsUnhealthy;
            } else if let Some(next) = container.next_behaviour.take() {
                container.behaviour = next;
            }
            container.started = Some(now);
            container.stopped = None;
            container.drains.clear();
            self.write_to_volumes(id, &spec);
        }
        Ok(())
    }

    fn write_to_volumes(&mut self, id: &str, spec: &Spec) {
        for (target, volume) in &spec.volumes {
            let write = format!("{target} {id:.12} {}", self.writes.len());
            self.contents.entry(volume.clone()).or_default().insert(write.clone());
            self.writes.push(write);
        }
    }

    pub(super) fn stop(&mut self, id: &str) -> Result<(), String> {
        let now = Instant::now();
        if self.get(id)?.is_active(now) {
            self.write_to_volumes(id, &self.get(id)?.spec.clone());
        }
        let container = self.find(id)?;
        if container.is_active(now) {
            container.stopped = Some(now);
            container.is_paused = false;
        }
        Ok(())
    }

    pub(super) fn rename(&mut self, id: &str, name: &str) -> Result<(), String> {
        if self.find(id)?.name != name {
            self.check_name(name)?;
            name.clone_into(&mut self.find(id)?.name);
        }
        Ok(())
    }

    pub(super) fn remove(&mut self, id: &str) -> Result<(), String> {
        if self.find(id)?.is_active(Instant::now()) {
            return Err(format!("You cannot remove a running container {id}"));
        }
        self.removed.extend(self.containers.extract_if(.., |container| container.id == id));
        Ok(())
    }

    /// Does what `docker container prune` does.
    pub(super) fn prune(&mut self) {
        let now = Instant::now();
        for stopped in self.containers.extract_if(.., |container| !container.is_active(now)) {
            self.pruned.insert(stopped.short_id());
            self.removed.push(stopped);
        }
    }

    fn check_name(&self, name: &str) -> Result<(), String> {
        if self.containers.iter().any(|container| container.name == name) {
            Err(format!("The container name {name} is already in use"))
        } else {
            Ok(())
        }
    }
}
