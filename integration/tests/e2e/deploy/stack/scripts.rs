//! The lines of Swarm scripts other than `docker stack`.

use anyhow::{Context, Result, ensure};
use integration::{Engine, Feature, Finished, Lab, Scenario, eventually};

use crate::deploy::fleet::{Fleet, RUN};
use crate::deploy::{needs, scenario};

pub(super) fn scenarios() -> Vec<Scenario> {
    let current = [&needs()[..], &[Feature::CurrentDocker]].concat();
    vec![
        scenario("stack::scripts::commands_work_for_every_kind_of_service", 2, kinds).full_tier(),
        scenario("stack::scripts::removed_service_stays_removed", 2, removal).full_tier(),
        scenario("stack::scripts::flags_and_listings_match_docker", 1, real_docker)
            .full_tier()
            .needs(&current),
    ]
}

fn run(fleet: &Fleet<'_>, line: &str) -> Result<Finished> {
    fleet.overlayd(1, &Vec::from_iter(line.split_whitespace()))
}

fn prints(fleet: &Fleet<'_>, line: &str, words: &str) -> Result<()> {
    let output = run(fleet, line)?.ok()?;
    ensure!(output.split_whitespace().eq(words.split_whitespace()), "{line}:\n{output}");
    Ok(())
}

const KINDS: &str = r#"
services:
  Dns: {<<: *idle, networks: [default, back], deploy: {<<: *quick, endpoint_mode: dnsrr}}
  host: {<<: *idle, networks: [host], deploy: {<<: *quick, mode: global, labels: [team=ops]}}
  hostjob: {<<: *idle, networks: [host], command: ["true"], deploy: {mode: global-job}}
  hostzero: {<<: *idle, networks: [host], deploy: {<<: *quick, replicas: 0}}
  job: {<<: *idle, command: ["true"], deploy: {mode: replicated-job}}
  once: {<<: *idle, command: ["true"], deploy: {restart_policy: {condition: none}}}
  zero: {<<: *idle, deploy: {<<: *quick, replicas: 0}}
networks:
  back:
  host: {external: true}
"#;

const COUNTS: [(&str, usize); 7] = [
    ("Dns", 1),
    ("host", 2),
    ("hostjob", 2),
    ("hostzero", 0),
    ("job", 1),
    ("once", 1),
    ("zero", 0),
];

/// When each replica of a service last started or exited.
fn times(fleet: &Fleet<'_>, name: &str) -> Result<Vec<String>> {
    let tasks = fleet.lab.host(1).list(&["service", "ps", "--no-trunc", name])?;
    let replicas = tasks.iter().filter(|task| task["role"] == "replica");
    Ok(replicas.map(|task| task["since"].to_string()).collect())
}

fn kinds(lab: &Lab) -> Result<()> {
    let fleet = &Fleet::start(lab)?;
    fleet.stack_deploy(KINDS, &[])?.ok()?;
    let names = COUNTS.map(|(key, _)| format!("shop_{}", key.to_lowercase()));
    prints(fleet, "service ls --format {{.Name}}", &names.join(" "))?;
    prints(fleet, "service ls -f mode=global --format {{.Name}}={{.Replicas}}", "shop_host=2/2")?;
    prints(fleet, "service ls -f label=team=ops -q", "shop_host")?;
    prints(fleet, "stack services shop -f label=team --format {{.Name}}", "shop_host")?;
    run(fleet, "service ls")?.prints(&["shop_hostzero", "(2/2 completed)"])?;
    run(fleet, "service ps shop_job")?.prints(&["Complete"])?;
    run(fleet, "service move shop_host h2")?.explains(1, &["no overlayd network"])?;
    for (key, count) in COUNTS {
        let name = format!("shop_{key}");
        run(fleet, &format!("service inspect {name}"))?.prints(&[&name.to_lowercase()])?;
        run(fleet, &format!("service ps {name}"))?.ok()?;
        run(fleet, &format!("service logs --tail all {name}"))?.ok()?;
        let before = times(fleet, &name)?;
        run(fleet, &format!("service update --force {name}"))?.ok()?;
        let after = times(fleet, &name)?;
        ensure!(after.len() == count, "{name}: {after:?}");
        ensure!(after.iter().all(|time| !before.contains(time)), "{name} has not run again");
    }
    fleet.stack_deploy(KINDS, &[])?.prints(&["is up to date"])?;

    let before = times(fleet, "shop_dns")?;
    run(fleet, "service update --force --image image --no-resolve-image shop_dns")?.ok()?;
    ensure!(times(fleet, "shop_dns")? != before, "an unchanged image must restart too");
    run(fleet, "service update --replicas 2 --image image --no-resolve-image hostzero")?.ok()?;
    fleet.has("hostzero", &[1, 1])?;
    run(fleet, "service update --replicas 0 --force shop_hostzero")?.ok()?;
    fleet.has("hostzero", &[0, 0])?;
    run(fleet, "service update --replicas 1 shop_host")?.explains(1, &["it is global"])?;

    fleet.engines[1].docker(&["rm", "-f", &fleet.containers("host")?[1][0]])?;
    run(fleet, "service update --force shop_host")?.ok()?;
    fleet.has("host", &[1, 1])?;

    let ids = run(fleet, "service ls -q")?.ok()?;
    prints(fleet, &format!("service rm {ids}"), &ids)?;
    prints(fleet, "service ls -q", "")?;
    for (key, _) in COUNTS {
        fleet.has(key, &[0, 0])?;
        run(fleet, &format!("service rm shop_{key}"))?.explains(1, &["no service"])?;
    }
    run(fleet, "stack rm shop")?.ok().map(drop)
}

const WRITER: &str = r#"
services:
  web: {<<: *idle, x-overlayd: {allow_from: [api]}}
  api: {<<: *server, ports: ["8080:80"]}
  db:
    <<: *idle
    volumes: ["data:/data", /cache]
    networks: [back]
    deploy: {<<: *quick, placement: {constraints: [node.hostname == h2]}}
networks:
  back:
volumes:
  data:
"#;

fn removal(lab: &Lab) -> Result<()> {
    let fleet = &Fleet::start(lab)?;
    fleet.stack_deploy(WRITER, &[])?.ok()?;
    fleet.exec(2, "db", "echo row >/data/table; echo entry >/cache/file")?;
    fleet.has("api", &[1, 1])?;
    run(fleet, "service rm shop_db shop_api --skip-host h2")?.explains(1, &["skipped: h2"])?;
    run(fleet, "service rm shop_db shop_api")?.ok()?;
    run(fleet, "service rm ovt-first ovt-second")?.explains(1, &["ovt-first", "ovt-second"])?;

    let availability = "node ls --format {{.Availability}}";
    run(fleet, "service update --replicas 2 shop_web")?.ok()?;
    prints(fleet, "node update --availability drain h2", "h2")?;
    prints(fleet, availability, "Active Drain")?;
    prints(fleet, "service ps -f node=self --format {{.Node}} shop_web", "h1 h1")?;
    prints(fleet, "node update --availability active --label-add disk=ssd h2", "h2")?;
    prints(fleet, &format!("{availability} -f node.label=disk=ssd"), "Active")?;
    run(fleet, "stack rebalance shop")?.ok()?;
    run(fleet, "service scale shop_db=1")?.explains(1, &["no service"])?;
    fleet.has("api", &[0, 0])?;
    fleet.has("db", &[0, 0])?;
    prints(fleet, "service ls --format {{.Name}}", "shop_web")?;

    run(fleet, "stack rollback shop --to 1")?.ok()?;
    ensure!(fleet.exec(2, "db", "cat /data/table /cache/file")?.trim() == "row\nentry");
    Ok(())
}

/// The host's network keeps the two tools from sharing a network's name.
const SHARED: &str = r#"
x-task: &task {<<: *idle, networks: [host]}
services:
  web: {<<: *task}
  zero: {<<: *task, deploy: {replicas: 0}}
  monitor: {<<: *task, deploy: {<<: *quick, mode: global}}
  job: {<<: *task, command: ["true"], deploy: {mode: replicated-job}}
networks:
  host: {external: true}
"#;

/// Docker 28 finds a Swarm network without local containers only by its whole name.
const COMPARED: [&str; 15] = [
    r"service ls --format 'table {{.Name}}\t{{.Mode}}\t{{.Replicas}}'",
    "service list -f name=shop_w -f name=job --format '{{.Name}} {{.Image}}'",
    "service ls -f label=com.docker.stack.namespace=shop -q | wc -l",
    "service ls -f colour=red",
    "service ps shop_web -f node=self --format '{{.Name}} {{.DesiredState}}'",
    "service ps shop_web shop_monitor shop_zero -q -f desired-state=running | wc -l",
    "service ps shop_web -q -f desired-state=shutdown",
    "service ps -q --no-trunc shop_none",
    "node ls --format '{{json .Self}} {{.Status}} {{.Availability}} {{.ManagerStatus}}'",
    "node ls -q -f role=worker",
    "node ls -f role=king",
    "network ls -f name=ovt-net -f scope=swarm --format '{{.Name}} {{.Driver}} {{len .ID}}'",
    "network ls -f name=ovt-net -f label=a=b --format '{{.Labels}} {{.Internal}}'",
    r#"network ls -f name=ovt-net --format 'table {{.Label "a"}}\t{{.Label "x.y-z"}}|'"#,
    "network ls -q -f name=^net -f 'name=('",
];

fn real_docker(lab: &Lab) -> Result<()> {
    let fleet = &Fleet::start_with(lab, |host| Engine::start_current(host))?;
    let engine = &fleet.engines[0];
    fleet.stack_deploy(SHARED, &[])?.ok()?;
    engine.form_swarm(&[])?;
    engine.docker(&[&super::DEPLOY[..], &["shop"]].concat())?;
    check_help(fleet)?;

    let shell = |line: String| lab.host(1).exec(&["sh", "-c", &line]);
    let create = "network create --scope=swarm -d overlay --label a=b ovt-net";
    shell(format!("docker {create} && overlayd {create}"))?;
    for line in COMPARED {
        eventually("both tools print the same", RUN, || {
            let expected = shell(format!("docker {line}; echo exit $?"))?;
            let actual = shell(format!("overlayd {line}; echo exit $?"))?;
            ensure!(actual == expected, "{line}:\n{actual}\nDocker prints:\n{expected}");
            Ok(())
        })?;
    }
    engine.docker(&["swarm", "leave", "--force"]).map(drop)
}

/// Requires that each command, alias and flag in Docker's help is accepted, or gets advice.
fn check_help(fleet: &Fleet<'_>) -> Result<()> {
    let docker = &fleet.engines[0];
    let mut lines = Vec::new();
    for group in ["config", "network", "node", "secret", "service", "stack", "swarm"] {
        for entry in section(&docker.docker(&[group, "--help"])?, "Commands:") {
            let command = entry.split_whitespace().next().context("no command")?;
            let help = docker.docker(&[group, command, "--help"])?;
            lines.push(format!("{group} {command}"));
            let aliases = section(&help, "Aliases:").flat_map(|line| line.split(','));
            lines.extend(aliases.map(|alias| alias.replace("docker ", "")));
            lines.extend(flags(&help, "Options:").map(|flag| format!("{group} {command} {flag}")));
        }
    }
    let help = docker.docker(&["--help"])?;
    let global = Vec::from_iter(flags(&help, "Global Options:"));
    ensure!(global.contains(&"--context"), "the help was not understood: {help}");
    lines.extend(global.into_iter().map(String::from));
    ensure!(lines.len() > 300, "the help was not understood: {lines:?}");
    let mut unexplained = Vec::new();
    for line in lines {
        // `--help` keeps an accepted command from running.
        let Finished { code, stderr, .. } = run(fleet, &format!("{line} --help"))?;
        let is_accepted = code == 0 || stderr.contains("a value is required");
        if !is_accepted && !stderr.contains("\n  try: ") {
            unexplained.push(line);
        }
    }
    ensure!(unexplained.is_empty(), "no advice for {unexplained:#?}");
    Ok(())
}

fn flags<'a>(help: &'a str, title: &'a str) -> impl Iterator<Item = &'a str> {
    let words = section(help, title)
        .flat_map(|line| line.split_whitespace().take_while(|word| word.starts_with('-')));
    words.map(|word| word.trim_end_matches([',', ')']))
}

fn section<'a>(help: &'a str, title: &'a str) -> impl Iterator<Item = &'a str> {
    help.lines().skip_while(move |line| *line != title).skip(1).take_while(|line| !line.is_empty())
}
