//! The names of replicas. One file runs on real Swarm and on overlayd, and its glibc and musl
//! programs must see the same, apart from [`DIFFERENCES`].

mod survey;

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use integration::{Engine, Feature, Lab, Scenario, eventually, eventually_empty};

use self::survey::{Answers, Question, Survey};
use super::{DEPLOY, HEADER};
use crate::deploy::fleet::{Fleet, RUN};
use crate::deploy::{needs, scenario};
use crate::docker::TIMEOUT;
use crate::services::write;

const STACK: &str = r#"
x-probe: &probe
  image: ovt-lookup:1
  command: [musl]
  dns: [127.0.0.1]
  stop_signal: SIGKILL
  x-overlayd: {failover: false}
x-each: &each {<<: *quick, replicas: 2, placement: {max_replicas_per_node: 1}}
x-second: &second {<<: *quick, placement: {constraints: [node.role == worker]}}
services:
  agent: {<<: *probe, deploy: {<<: *quick, mode: global}}
  db: {<<: *probe, hostname: "db-{{.Task.Slot}}", deploy: {<<: *each, endpoint_mode: dnsrr}}
  web: {<<: *probe, hostname: "{{.Task.Name}}", networks: {default: {aliases: [www]}}, deploy: *each}
  mail: {<<: *probe, hostname: mx.example.test, deploy: *second}
  cache: {<<: *probe, hostname: cache, deploy: *second}
"#;

const REPLICAS: usize = 8;

/// The names to look up besides those of services, tasks and containers.
const OTHER_NAMES: [&str; 4] = ["www", "tasks.www", "tasks.mx.example.test", "unknown"];

/// Builds an image whose programs `glibc` and `musl` are `lookup.c`.
const IMAGE: &str = r"
mkdir -p root/bin root/etc
cp /bin/busybox root/bin/
gcc -o root/bin/glibc lookup.c
musl-gcc -static -o root/bin/musl lookup.c
cp -L --parents $(ldd root/bin/glibc | grep -oP '\s\K/\S+') root
echo 'hosts: files dns' >root/etc/nsswitch.conf
tar -C root -c . | docker import - ovt-lookup:1
";

/// Returns overlayd's answer to a question that it deliberately answers otherwise than Swarm.
type Difference = fn(&Question, &BTreeSet<String>) -> Option<BTreeSet<String>>;

/// The differences that `docs/reference/swarm-differences.md` lists.
const DIFFERENCES: [(&str, Difference); 3] = [
    ("a service's name is the replica itself inside it", |question, swarm| {
        let (service, _) = question.replica.split_once('@')?;
        let is_own = swarm.contains(&format!("vip({service})"));
        is_own.then(|| [format!("address({})", question.replica)].into())
    }),
    ("a hostname that is also the service's name is only the VIP", |_, swarm| {
        let vip = swarm.iter().find(|address| address.starts_with("vip("))?;
        (swarm.len() > 1).then(|| [vip.clone()].into())
    }),
    ("a VIP has a PTR record", |question, _| {
        let service = question.subject.strip_prefix("vip(")?.strip_suffix(')')?;
        Some([format!("{service}.shop_default")].into())
    }),
];

pub(super) fn scenarios() -> Vec<Scenario> {
    let needs = [&needs()[..], &[Feature::CurrentDocker, Feature::Compilers]].concat();
    vec![
        scenario("stack::swarm_agrees_on_names", 2, compare_with_swarm).needs(&needs).full_tier(),
        scenario("reverse_lookups_identify_replicas_of_up", 2, reverse_lookups).full_tier(),
    ]
}

fn compare_with_swarm(lab: &Lab) -> Result<()> {
    let fleet = start_with_worker(lab)?;
    let survey = || Survey::take(&fleet.engines, REPLICAS, &OTHER_NAMES);
    let (manager, workers) = fleet.engines.split_first().context("no host")?;

    manager.form_swarm(workers)?;
    write(manager.host, "stack.yml", &format!("{HEADER}{STACK}"))?;
    manager.docker(&[&DEPLOY[..], &["shop"]].concat())?;
    eventually("Swarm's tasks resolve each other", RUN, survey)?;
    // The first replicas may have answered before the last one had joined its service.
    let swarm = survey()?;
    for engine in fleet.engines.iter().rev() {
        engine.docker(&["swarm", "leave", "--force"])?;
        eventually_empty("Swarm's containers are gone", TIMEOUT, || engine.docker(&["ps", "-aq"]))?;
    }

    fleet.stack_deploy(STACK, &[])?.ok()?;
    let overlayd = eventually("overlayd's replicas resolve each other", TIMEOUT, survey)?;
    compare(&with_differences(swarm.names)?, &overlayd.names)?;
    compare(&swarm.hosts_files, &overlayd.hosts_files).context("in /etc/hosts")
}

/// Starts a manager and a worker, whose names with a dot are restricted. Both get the image.
fn start_with_worker(lab: &Lab) -> Result<Fleet<'_>> {
    let fleet = Fleet::without_agents(lab, |host| Engine::start_current(host))?;
    for host in lab.hosts() {
        write(host, "lookup.c", include_str!("names/lookup.c"))?;
        host.exec(&["sh", "-ec", IMAGE])?;
        host.start_agent(&[])?;
    }
    let init = lab.host(1).json(&["init", "--trusted", Lab::TRUSTED])?;
    let token = init["worker_token"].as_str().context("init prints no token")?;
    lab.host(2).overlayd(&["join", &lab.host(1).address(), "--token", token])?.ok()?;
    lab.all_alive()?;
    Ok(fleet)
}

/// Turns Swarm's answers into those that overlayd must give. Each difference must occur.
fn with_differences(mut answers: Answers) -> Result<Answers> {
    for (description, difference) in DIFFERENCES {
        let before = answers.clone();
        for (question, answer) in &mut answers {
            if let Some(other) = difference(question, answer) {
                *answer = other;
            }
        }
        ensure!(answers != before, "this is no difference from Swarm: {description}");
    }
    Ok(answers)
}

fn compare(expected: &Answers, found: &Answers) -> Result<()> {
    let mut mismatches = Vec::new();
    for question in BTreeSet::from_iter(expected.keys().chain(found.keys())) {
        let Question { replica, program, subject } = question;
        let (expected, found) = (expected.get(question), found.get(question));
        if expected != found {
            mismatches.push(format!("{replica}: {program} {subject}: {found:?}, not {expected:?}"));
        }
    }
    ensure!(mismatches.is_empty(), "overlayd differs from Swarm:\n{}", mismatches.join("\n"));
    Ok(())
}

/// Compose gives both replicas of `db` one name, and the name of `cache` resolves to its VIP.
fn reverse_lookups(lab: &Lab) -> Result<()> {
    const PROJECT: &str = "
services:
  db: {<<: *idle, deploy: {mode: global}}
  cache: {<<: *idle, container_name: store}
";
    let fleet = Fleet::start(lab)?;
    fleet.up(PROJECT)?.ok()?;
    fleet.has("db", &[1, 1])?;
    let mut replicas = Vec::new();
    for engine in &fleet.engines {
        for id in engine.docker(&["ps", "-qf", "label=com.docker.compose.project=shop"])?.lines() {
            let format = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";
            replicas.push((id.to_owned(), engine.docker(&["inspect", "-f", format, id])?));
        }
    }
    for host in [1, 2] {
        for (id, address) in &replicas {
            eventually(&format!("{address} is {id} on h{host}"), TIMEOUT, || {
                let script = format!("nslookup {address}; nslookup -type=a {id}.shop_default.");
                let found = fleet.exec(host, "db", &script)?;
                ensure!(found.contains(&format!("name = {id}.shop_default")), "{found}");
                let mut addresses = found.lines().filter_map(|line| line.strip_prefix("Address: "));
                ensure!(addresses.next() == Some(address) && addresses.next().is_none(), "{found}");
                Ok(())
            })?;
        }
    }
    Ok(())
}
