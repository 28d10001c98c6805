//! `stack ls`, `services` and `ps`, and the completion of names.

use anyhow::{Context, Result, ensure};
use integration::{Engine, Feature, Lab, Scenario, eventually};
use rustix::process::Signal;

use crate::deploy::fleet::{Fleet, RUN};
use crate::deploy::{needs, scenario};

pub(super) fn scenarios() -> Vec<Scenario> {
    let current = [&needs()[..], &[Feature::CurrentDocker]].concat();
    let shells = [&needs()[..], &[Feature::Packages]].concat();
    vec![
        scenario("stack::listings::scripts_get_the_output_of_docker", 2, as_docker).full_tier(),
        scenario("stack::listings::real_swarm_prints_the_same", 1, real_swarm)
            .full_tier()
            .needs(&current),
        scenario("stack::listings::mixed_versions_and_failures_show", 2, failures).full_tier(),
        scenario("stack::listings::names_complete_in_zsh_and_fish", 1, other_shells)
            .full_tier()
            .needs(&shells),
    ]
}

const STACK: &str = r#"
services:
  web:
    <<: *server
    ports: ["8080:80", "8081:81"]
    deploy: {<<: *quick, replicas: 2, labels: {tier: front}}
  monitor: {<<: *idle, deploy: {<<: *quick, mode: global}}
  migrate: {<<: *idle, command: ["true"], deploy: {mode: replicated-job}}
"#;

/// Requires the output of a shell script on host 1.
fn prints(lab: &Lab, shell: &str, script: &str, lines: &[&str]) -> Result<()> {
    let output = lab.host(1).exec(&[shell, "-c", script])?;
    ensure!(output.lines().eq(lines.iter().copied()), "{script}:\n{output}");
    Ok(())
}

fn lists(lab: &Lab, arguments: &str, lines: &[&str]) -> Result<()> {
    prints(lab, "sh", &format!("overlayd stack {arguments}"), lines)
}

fn as_docker(lab: &Lab) -> Result<()> {
    let mut fleet = Fleet::start(lab)?;
    fleet.stack_deploy(STACK, &[])?.ok()?;
    lists(
        lab,
        r"list --format 'table {{.Name}}\t{{.Services}}'",
        &["NAME      SERVICES", "shop      3"],
    )?;
    let services = [
        "shop_migrate|replicated job|0/1 (1/1 completed)|image:latest|",
        "shop_monitor|global|2/2|image:latest|",
        "shop_web|replicated|2/2|image:latest|*:8080-8081->80-81/tcp",
    ];
    lists(
        lab,
        "services shop --format '{{.Name}}|{{.Mode}}|{{.Replicas}}|{{.Image}}|{{.Ports}}'",
        &services,
    )?;
    let tasks = ["shop_web.1 Running Running", "shop_web.2 Running Running"];
    let format = "--format '{{.Name}} {{.DesiredState}} {{truncate .CurrentState 7}}'";
    lists(lab, &format!("ps shop -f label=tier=front {format}"), &tasks)?;
    let monitor = &fleet.containers("monitor")?[1][0];
    lists(lab, "ps -q -f name=shop_mo -f name=none -f node=h2 shop", &[monitor])?;
    fleet.overlayd(2, &["stack", "ps", "shop"])?.prints(&["shop_web.standby", " ago"])?;

    fleet
        .overlayd(1, &["stack", "services", "no"])?
        .explains(0, &["Nothing found in stack: no"])?;
    fleet.overlayd(1, &["stack", "ps", "no"])?.explains(1, &["nothing found in stack: no"])?;
    fleet.overlayd(1, &["stack", "ps", "-f", "a=b", "shop"])?.explains(1, &["invalid filter"])?;

    for (words, names) in [
        ("stack ps ''", "shop"),
        ("service exec shop_m", "shop_migrate shop_monitor"),
        ("service exec web --node = h", "h1 h2"),
        ("logs -p shop w", "web"),
    ] {
        let script = format!(
            "source <(overlayd completions bash); COMP_WORDS=(overlayd {words})
             COMP_CWORD=$((${{#COMP_WORDS[@]}} - 1)); _overlayd overlayd; echo ${{COMPREPLY[*]}}"
        );
        prints(lab, "bash", &script, &[names])?;
    }

    // The records still say what runs on a host that refuses the login.
    fleet.servers[1].configure("DenyUsers root")?;
    lists(lab, &format!("ps shop -f service=shop_web {format}"), &tasks)?;
    fleet.overlayd(1, &["stack", "services", "shop"])?.explains(0, &["cannot connect to h2"])
}

/// The host's network keeps the two tools from sharing a network's name.
const SHARED: &str = r#"
x-task: &task {<<: *idle, networks: [host]}
services:
  web2: {<<: *task}
  web10: {<<: *task}
  monitor: {<<: *task, deploy: {<<: *quick, mode: global}}
  job: {<<: *task, command: ["true"], deploy: {mode: replicated-job}}
  jobs: {<<: *task, command: ["true"], deploy: {mode: global-job}}
  once: {<<: *task, command: ["true"], deploy: {restart_policy: {condition: none}}}
networks:
  host: {external: true}
"#;

const COMPARED: [&str; 7] = [
    r"ls --orchestrator swarm --format 'table {{.Name}}\t{{.Services}}' | tail -2",
    r"services shop --format 'table {{.Name}}\t{{.Mode}}\t{{.Replicas}}\t{{upper .Image}}'",
    "services shop -q -f mode=global -f MODE=global-job -f '' --format '{{json .Name}}'",
    "services shop -f name=web",
    r#"ps shop --format '{{index (split .Name ".") 0}} {{.DesiredState}} {{printf "%.7s" .CurrentState}}'"#,
    "ps shop -f name=shop_web -f desired-state=running --format '{{.Name}} {{.Image}} {{len .ID}}'",
    "ps shop -f desired-state=accepted",
];

fn real_swarm(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start_with(lab, |host| Engine::start_current(host))?;
    fleet.stack_deploy(SHARED, &[])?.ok()?;
    fleet.engines[0].form_swarm(&[])?;
    fleet.engines[0].docker(&[&super::DEPLOY[..], &["shop"]].concat())?;
    for arguments in COMPARED {
        let arguments = format!("{arguments}; echo exit $?");
        eventually("both tools print the same", RUN, || {
            let expected = lab.host(1).exec(&["sh", "-c", &format!("docker stack {arguments}")])?;
            lists(lab, &arguments, &Vec::from_iter(expected.lines())).context(expected)
        })?;
    }
    fleet.engines[0].docker(&["swarm", "leave", "--force"]).map(drop)
}

const PROJECT: &str = r#"
services:
  web:
    <<: *server
    environment: [PAGE=v1]
    deploy: {replicas: 2, update_config: {monitor: 100ms}}
  alone: {<<: *idle, network_mode: none, restart: "no"}
"#;

fn failures(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    fleet.up(PROJECT)?.ok()?;
    let alone = &fleet.containers("alone")?[0][0];
    let error = "ps shop -f name=shop_alone --format '{{truncate .CurrentState 6}} {{.Error}}'";
    fleet.engines[0].docker(&["stop", alone])?;
    lists(lab, error, &[r#"Failed "task: non-zero exit (137)""#])?;
    fleet.engines[0].docker(&["rm", alone])?;
    lists(lab, error, &[r#"Failed "the container was removed""#])?;
    lists(lab, "services shop --format '{{.Replicas}}'", &["0/1", "2/2"])?;

    let next = PROJECT.replace("v1", "v2");
    let update = fleet.spawn_up(&next.replace("monitor:", "delay: 1h, monitor:"))?;
    eventually("one replica is replaced", RUN, || {
        lists(
            lab,
            "ps shop -f desired-state=shutdown --format '{{truncate .Name 8}}'",
            &["shop_web"],
        )
    })?;
    lists(lab, "services shop -f name=shop_web --format '{{truncate .Version 5}}'", &["mixed"])?;
    update.stop(Signal::KILL, RUN)?;
    fleet.up(&next)?.ok()?;
    let web = lab.host(2).list(&["stack", "services", "shop"])?.remove(1);
    ensure!(web["versions"][0].is_string() && web["versions"][1].is_null(), "{web}");

    lab.cut(&[1], &[2])?;
    eventually("h2 is down", RUN, || lists(lab, "ls --format '{{.Nodes}}'", &["2 (1 down)"]))?;
    lists(lab, "services shop --format '{{.Replicas}}'", &["1/1", "1/2"])?;
    lists(
        lab,
        "ps shop -f node=h2 --format '{{.Name}} {{.CurrentState}}'",
        &["shop_web.h2 Unknown"],
    )?;
    fleet.overlayd(1, &["stack", "ps", "shop"])?.explains(0, &["h2 is down"])?;
    fleet.overlayd(1, &["service", "exec", "web", "true"])?.ok()?;
    lab.heal()
}

/// Types `$LINE` and Tab into an interactive zsh that autoloads the script, and prints the result.
const ZSH: &str = r#"
overlayd completions zsh >_overlayd
zmodload zsh/zpty; zpty shell zsh -f
zpty -w shell 'bindkey -e; fpath+=($PWD); autoload -U compinit; compinit -uD; PS1=rea"dy"'
zpty -r shell output '*ready*'
zpty -w shell "$LINE"$'\t\C-a>line echo \C-e; exit'
zpty -r shell >/dev/null; cat line"#;

fn other_shells(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    fleet.up(PROJECT)?.ok()?;
    for (before, typed, word) in [
        ("stack", "serv", "services"),
        ("stack ps", "", "shop"),
        ("service restart", "shop_a", "shop_alone"),
        ("service scale", "shop_w", "shop_web="),
        ("service exec web", "--node=", "--node=h1"),
        ("logs -p", "", "shop"),
    ] {
        let line = format!("overlayd {before} {typed}");
        let fish = format!("overlayd completions fish | source; complete -C '{line}' | cut -f1");
        prints(lab, "fish", &fish, &[word])?;
        prints(
            lab,
            "zsh",
            &format!("LINE='{line}'{ZSH}"),
            &[&format!("overlayd {before} {word}")],
        )?;
    }
    Ok(())
}
