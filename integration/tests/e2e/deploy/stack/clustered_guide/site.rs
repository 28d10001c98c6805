//! The guide's stack on three hosts, and what must hold after each step.

use std::collections::BTreeSet;

use anyhow::{Result, bail, ensure};
use integration::recipes::code_blocks;
use integration::{Finished, Lab, eventually};

use super::journal::{Journal, Outage};
use crate::deploy::fleet::{Fleet, RUN};
use crate::deploy::stack::team::shell;
use crate::services::write;

/// Adapts the stack to the lab's images, and keeps the application beside its journal.
const OVERRIDE: &str = "
services:
  etcd: {volumes: ['/usr:/usr:ro']}
  redis: {volumes: ['/usr:/usr:ro']}
  app:
    volumes: ['/usr:/usr:ro', 'JOURNAL:/journal']
    stop_signal: SIGKILL
    deploy: {placement: {constraints: [node.hostname == h1]}}
";

/// A change or a fault.
pub(super) type Step = fn(&mut Site<'_>) -> Result<()>;

/// The guide's code blocks.
pub(super) struct Guide<'a> {
    page: &'a str,
    pub(super) stack: &'a str,
    pub(super) new_images: &'a str,
    pub(super) added_network: &'a str,
    pub(super) encryption: &'a str,
    pub(super) policies: &'a str,
    pub(super) create: &'a str,
    pub(super) deploy: &'a str,
    pub(super) check_health: &'a str,
    pub(super) learn: &'a str,
    pub(super) refusal: &'a str,
}

impl<'a> Guide<'a> {
    pub(super) fn parse(page: &'a str) -> Result<Self> {
        let [stack, new_images, added_network, encryption, policies] =
            code_blocks(page, "yaml")[..]
        else {
            bail!("expected five YAML blocks")
        };
        let [create, deploy, check_health, learn] = code_blocks(page, "sh")[..] else {
            bail!("expected four scripts")
        };
        let [refusal] = code_blocks(page, "text")[..] else { bail!("expected one output") };
        Ok(Self {
            page,
            stack,
            new_images,
            added_network,
            encryption,
            policies,
            create,
            deploy,
            check_health,
            learn,
            refusal,
        })
    }
}

pub(super) struct Site<'a> {
    pub(super) guide: Guide<'a>,
    pub(super) fleet: Fleet<'a>,
    pub(super) journal: Journal,
    /// The parts of `stack.yml`. Each is passed as a file of its own, and `stack deploy` merges them.
    parts: Vec<String>,
    /// The members' addresses after the first step.
    addresses: Option<Vec<String>>,
}

impl<'a> Site<'a> {
    pub(super) fn start(lab: &'a Lab, guide: Guide<'a>) -> Result<Self> {
        let fleet = Fleet::start(lab)?;
        let manager = lab.host(1);
        let journal = Journal::create(manager)?;
        let directory = journal.directory.to_string_lossy();
        write(manager, "lab.yml", &OVERRIDE.replace("JOURNAL", &directory))?;
        write(manager, "guide.md", guide.page)?;
        write(manager, "app.py", include_str!("app.py"))?;
        shell(manager, include_str!("images.sh"))?.ok()?;
        Ok(Self { guide, fleet, journal, parts: Vec::new(), addresses: None })
    }

    /// Adds YAML to the stack, unless the stack has it.
    pub(super) fn merge(&mut self, yaml: &str) -> Result<()> {
        if !self.parts.iter().any(|part| part == yaml) {
            write(self.fleet.lab.host(1), &format!("{}.yml", self.parts.len()), yaml)?;
            self.parts.push(yaml.into());
        }
        Ok(())
    }

    /// Runs a script of the guide on host 1.
    pub(super) fn run(&self, script: &str) -> Result<Finished> {
        let files: String = (0..self.parts.len()).map(|part| format!("-c {part}.yml ")).collect();
        // No registry has the lab's images.
        let flags = format!("{files}-c lab.yml --resolve-image never");
        shell(self.fleet.lab.host(1), &script.replace("-c stack.yml", &flags))
    }

    pub(super) fn deploy(&mut self, yaml: &str) -> Result<()> {
        self.merge(yaml)?;
        self.run(self.guide.deploy)?.ok()?;
        self.fleet.lab.converged()
    }

    pub(super) fn deploy_without_restarts(&mut self, yaml: &str) -> Result<()> {
        let before = self.members("{{.State.StartedAt}}")?;
        self.deploy(yaml)?;
        ensure!(self.members("{{.State.StartedAt}}")? == before, "a member has restarted");
        Ok(())
    }

    /// Runs a script in a new container outside the stack, which has only this network.
    pub(super) fn run_client(&self, network: &str, script: &str) -> Result<String> {
        let run = ["run", "--rm", "-v", "/usr:/usr:ro", "--network", network, "shop:1"];
        self.fleet.engines[0].docker(&[&run[..], &["sh", "-ec", script]].concat())
    }

    /// Formats the `docker inspect` of each host's two members.
    pub(super) fn members(&self, format: &str) -> Result<Vec<String>> {
        let mut members = Vec::new();
        for service in ["etcd", "redis"] {
            for (engine, ids) in self.fleet.engines.iter().zip(self.fleet.containers(service)?) {
                for id in ids {
                    members.push(engine.docker(&["inspect", "--format", format, &id])?);
                }
            }
        }
        Ok(members)
    }

    /// Runs a step. Both clusters must then recover without a command, and with all their data.
    pub(super) fn survives(&mut self, step: Step, outage: Outage) -> Result<()> {
        let start = self.journal.position()?;
        step(self)?;
        self.members_are_healthy()?;
        self.journal.successes_continue(&["quorum", "etcd", "redis-1", "redis-2", "redis-3"])?;
        self.journal.has_only(outage, start)?;

        let recovered = self.journal.position()?;
        self.has_acknowledged_keys()?;
        self.journal.has_only(Outage::None, recovered)?;
        self.addresses_are_unchanged()
    }

    fn members_are_healthy(&self) -> Result<()> {
        self.fleet.lab.all_alive()?;
        eventually("all members are healthy", RUN, || {
            for service in ["shop_etcd", "shop_redis"] {
                let service = self.fleet.lab.host(1).json(&["service", "inspect", service])?;
                ensure!(service["ready"] == 3, "{service}");
            }
            let health = self.members("{{.State.Health.Status}}")?;
            ensure!(health == ["healthy"; 6], "{health:?}");
            Ok(())
        })?;
        self.fleet.lab.converged()
    }

    /// Every etcd member must have all of etcd's keys, and some Redis member each of Redis's.
    fn has_acknowledged_keys(&self) -> Result<()> {
        let etcd_keys = self.journal.acknowledged("etcd")?;
        let redis_keys = self.journal.acknowledged("redis")?;
        let mut in_redis = String::new();
        for host in 1..=3 {
            let in_etcd = self.fleet.exec(host, "etcd", "etcdctl get --prefix --keys-only key-")?;
            has_keys(&format!("etcd on h{host}"), &in_etcd, &etcd_keys)?;
            in_redis += &self.fleet.exec(host, "redis", "redis-cli keys 'key-*'")?;
            in_redis.push('\n');
        }
        has_keys("Redis", &in_redis, &redis_keys)
    }

    fn addresses_are_unchanged(&mut self) -> Result<()> {
        let format = "{{.Config.Hostname}} {{.NetworkSettings.Networks.shop_default.IPAddress}}";
        let addresses = self.members(format)?;
        let first = self.addresses.get_or_insert_with(|| addresses.clone());
        ensure!(addresses == *first, "the addresses were {first:?}, and are {addresses:?}");
        Ok(())
    }

    pub(super) fn print_logs(&self) {
        let script = "for id in $(docker ps -aq); do
            docker inspect --format '-- {{.Name}}: {{.State.Status}}' $id
            docker logs --tail 15 $id 2>&1; done";
        for host in self.fleet.lab.hosts() {
            let logs = host.exec(&["sh", "-c", script]);
            println!("==== {}\n{}", host.name(), logs.unwrap_or_else(|error| format!("{error:#}")));
        }
    }
}

fn has_keys(store: &str, listing: &str, acknowledged: &[String]) -> Result<()> {
    let stored = BTreeSet::from_iter(listing.lines());
    let lost = Vec::from_iter(acknowledged.iter().filter(|key| !stored.contains(key.as_str())));
    ensure!(lost.is_empty(), "{store} has lost acknowledged writes: {lost:?}");
    Ok(())
}
