//! The stacks that histories deploy, and their files.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use serde_json::{Value, json};

use crate::simulation::project::File;
use crate::simulation::stacks::{replicas, service, swarm};

/// `web` is stateless. `db` has a named volume, `queue` one for each slot, and `uploads` an
/// anonymous one.
pub(super) const SERVERS: [&str; 4] = ["web", "db", "queue", "uploads"];
pub(super) const DATABASES: [&str; 3] = ["db", "queue", "uploads"];
/// The name of the secret in the cluster's store. Its values are numbers.
pub(super) const SECRET: &str = "password";
/// `migrate` is declared as a job. `seed` is never restarted, and `import` only after a failure.
pub(super) const JOBS: [&str; 3] = ["migrate", "seed", "import"];
/// The addresses that lists can name.
pub(super) const ADDRESSES: [&str; 2] = ["192.0.2.64/26", "192.0.2.128/26"];

/// One statement of a file. One about an absent service has no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Setting {
    Swarm,
    /// A service with its version. Every stack has `web`, by default in version 0. Only a Swarm
    /// file can have `queue`.
    Service(&'static str, u32),
    Replicas(&'static str, u32),
    /// The service's containers crash.
    Broken(&'static str),
    /// `web` fails over.
    Standbys,
    /// The network has default deny.
    Isolated,
    NetworkAllowTo(&'static str),
    AllowTo(&'static str, &'static str),
    /// Only `web` may connect to the service.
    AllowFromWeb(&'static str),
    /// Only this address may connect to the published port of `web`.
    Sources(&'static str),
    /// The service mounts the [`SECRET`].
    Secret(&'static str),
}

/// What a file says. Equal stacks have equal releases.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Stack {
    pub(super) is_swarm: bool,
    pub(super) has_standbys: bool,
    pub(super) is_isolated: bool,
    pub(super) allow_to: Option<&'static str>,
    pub(super) sources: Option<&'static str>,
    /// The value of the [`SECRET`] that it is deployed with.
    pub(super) secret: Option<u32>,
    pub(super) services: BTreeMap<&'static str, Service>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Service {
    version: u32,
    is_broken: bool,
    pub(super) replicas: u32,
    pub(super) allow_to: Option<&'static str>,
    pub(super) allows_only_web: bool,
    pub(super) has_secret: bool,
}

impl Stack {
    pub(super) fn new(settings: &[Setting]) -> Self {
        let mut stack = Self::default();
        stack.add("web", 0);
        // The dialect and the services sort first.
        for setting in BTreeSet::from_iter(settings) {
            match *setting {
                Setting::Swarm => stack.is_swarm = true,
                Setting::Service("queue", _) if !stack.is_swarm => {}
                Setting::Service(key, version) => stack.add(key, version),
                Setting::Replicas(key, count) => {
                    stack.edit(key, |service| service.replicas = count)
                }
                Setting::Broken(key) => stack.edit(key, |service| service.is_broken = true),
                Setting::Standbys => stack.has_standbys = true,
                Setting::Isolated => stack.is_isolated = true,
                Setting::NetworkAllowTo(address) => stack.allow_to = Some(address),
                Setting::AllowTo(key, address) => {
                    stack.edit(key, |service| service.allow_to = Some(address));
                }
                Setting::AllowFromWeb(key) => {
                    stack.edit(key, |service| service.allows_only_web = true);
                }
                Setting::Sources(address) => stack.sources = Some(address),
                Setting::Secret(key) => stack.edit(key, |service| service.has_secret = true),
            }
        }
        stack
    }

    /// The stack as it is deployed while the store has this value.
    pub(super) fn with_secret(&self, value: Option<u32>) -> Self {
        Self { secret: value.filter(|_| self.needs_secret()), ..self.clone() }
    }

    pub(super) fn needs_secret(&self) -> bool {
        self.services.values().any(|service| service.has_secret)
    }

    pub(super) fn replicas(&self, key: &str) -> usize {
        self.services.get(key).map_or(0, |service| service.replicas as usize)
    }

    pub(super) fn broken_service(&self) -> Option<&'static str> {
        let mut keys = self.services.keys().copied();
        keys.find(|key| self.services[key].is_broken && self.replicas(key) > 0)
    }

    pub(super) fn without_counts(&self) -> Self {
        let mut stack = self.clone();
        stack.services.values_mut().for_each(|service| service.replicas = 0);
        stack
    }

    /// The text that names the version of a service's containers, and decides how they behave.
    pub(super) fn page(&self, key: &str) -> Option<String> {
        let service = self.services.get(key)?;
        let dialect = if self.is_swarm { "swarm" } else { "compose" };
        let behaviour = if service.is_broken {
            "broken"
        } else if JOBS.contains(&key) {
            "job"
        } else {
            "server"
        };
        Some(format!("{dialect} {behaviour} {}", service.version))
    }

    pub(super) fn file(&self) -> Rc<File> {
        let mut network = json!({"isolated": self.is_isolated});
        if let Some(address) = self.allow_to {
            network["allow_to"] = json!([address]);
        }
        let mut file = json!({"networks": {"default": {"x-overlayd": network}}, "volumes": {}});
        for key in self.services.keys() {
            file["services"][key] = self.definition(key);
            match *key {
                "db" => file["volumes"][key] = json!({}),
                "queue" => file["volumes"][key] = json!({"name": "queue-{{.Task.Slot}}"}),
                _ => {}
            }
        }
        if self.needs_secret() {
            file["secrets"][SECRET] = json!({"name": SECRET, "external": true});
        }
        File::new(if self.is_swarm { swarm(file) } else { file })
    }

    fn definition(&self, key: &str) -> Value {
        let stated = &self.services[key];
        let page = self.page(key).expect("a service of the stack");
        let mut body = service(&page, json!({"deploy": replicas(stated.replicas)}));
        match key {
            "web" => self.complete_web(&mut body),
            "db" | "queue" => {
                body["volumes"] = json!([{"type": "volume", "source": key, "target": "/data"}]);
            }
            "uploads" => body["volumes"] = json!([{"type": "volume", "target": "/data"}]),
            _ => self.complete_job(key, &mut body),
        }
        if stated.has_secret {
            body["secrets"] = json!([{"source": SECRET}]);
        }
        if let Some(address) = stated.allow_to {
            body["x-overlayd"]["allow_to"] = json!([address]);
        }
        if stated.allows_only_web {
            body["x-overlayd"]["allow_from"] = json!(["web"]);
        }
        body
    }

    fn complete_web(&self, body: &mut Value) {
        body["ports"] = json!([{"target": 80, "published": "80"}]);
        // A Swarm file has standbys by default.
        if self.has_standbys != self.is_swarm {
            body["x-overlayd"]["failover"] = json!(self.has_standbys);
        }
        if let Some(address) = self.sources {
            body["x-overlayd"]["sources"] = json!([address]);
        }
        if !self.is_swarm && self.services.contains_key("migrate") {
            body["depends_on"]["migrate"] = json!({"condition": "service_completed_successfully"});
        }
    }

    fn complete_job(&self, key: &str, body: &mut Value) {
        body["healthcheck"] = json!({"disable": true});
        match (key, self.is_swarm) {
            ("import", false) => body["restart"] = json!("on-failure"),
            (_, false) => body["restart"] = json!("no"),
            ("migrate", true) => body["deploy"] = json!({"mode": "replicated-job"}),
            ("seed", true) => body["deploy"]["restart_policy"] = json!({"condition": "none"}),
            (_, true) => body["deploy"]["restart_policy"] = json!({"condition": "on-failure"}),
        }
    }

    fn add(&mut self, key: &'static str, version: u32) {
        self.services.insert(key, Service { version, replicas: 1, ..Service::default() });
    }

    fn edit(&mut self, key: &str, change: impl FnOnce(&mut Service)) {
        if let Some(service) = self.services.get_mut(key) {
            change(service);
        }
    }
}
