//! The connection of `-H`: its errors, its routes to the hosts, and a manager of another version.

use std::fs::{self, OpenOptions};
use std::io::Write as _;

use anyhow::{Result, ensure};
use integration::{Lab, Laptop, Release, Scenario, Sshd, binary};
use rustix::process::Signal;

use super::{full, leaves_nothing, up, write_stack};
use crate::deploy::fleet::{Fleet, RUN};

pub(super) fn scenarios() -> Vec<Scenario> {
    vec![
        full("connection::errors_name_their_cause", 1, errors),
        full("connection::a_server_without_forwarding_carries_the_api", 2, no_forwarding),
        full("connection::the_first_working_destination_is_used", 3, destinations),
        full("connection::only_helpers_ignore_the_variable", 1, local_commands),
        full("connection::hosts_are_reached_on_any_route", 3, routes),
        full("connection::a_rerun_waits_for_the_lock_of_a_cut_connection", 1, stale_lock),
        full("connection::a_manager_of_the_previous_release_works", 2, older_manager)
            .needs_release(Release::Previous),
    ]
}

const STACK: &str = "
services:
  web: {<<: *idle, deploy: {mode: global, update_config: {monitor: 100ms}}}
";

fn errors(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let h1 = lab.host(1);
    let (mut server, laptop) = (Sshd::start(lab, h1)?, Laptop::new(lab)?);
    let fails = |words: &[&str]| laptop.overlayd(&["service", "ls"])?.explains(1, words);
    let listed = laptop.overlayd(&["node", "ls"])?;
    ensure!(listed.stdout.contains("h1") && listed.stderr.is_empty(), "{listed}");
    let created = laptop.overlayd(&["network", "create", "ovt-net"])?;
    created.explains(0, &["Cluster ", "through h1 (ssh://root@192.0.2.1)"])?;
    laptop.sh("OVERLAYD_HOST= overlayd node ls")?.explains(1, &["name a manager with -H"])?;

    let known_hosts = fs::read_to_string(laptop.home().join(".ssh/known_hosts"))?;
    laptop.write(".ssh/known_hosts", "")?;
    fails(&["host key", "is not known"])?;
    laptop.write(".ssh/known_hosts", &format!("* {}", laptop.public_key()?))?;
    fails(&["jump host, has changed"])?;
    laptop.write(".ssh/known_hosts", &known_hosts)?;

    let as_guest = || laptop.overlayd(&["-H", "ssh://ovt-guest@192.0.2.1:22", "service", "ls"]);
    as_guest()?.explains(1, &["was refused", "authorized_keys"])?;
    let mut users = OpenOptions::new().append(true).open(h1.home().join("ssh/passwd"))?;
    writeln!(users, "ovt-guest:*:60901:60901::/:/bin/sh")?;
    let key = laptop.public_key()?;
    server.configure(&format!(
        "AuthorizedKeysCommandUser root\nAuthorizedKeysCommand /bin/echo {key}"
    ))?;
    as_guest()?.explains(1, &["permission denied", "usermod -aG overlayd ovt-guest"])?;

    for (setting, forbidden, allowed) in [
        ("AllowStreamLocalForwarding", "no", "local"),
        ("AllowTcpForwarding", "no", "local"),
        ("DisableForwarding", "yes", "no"),
        ("PermitOpen", "192.0.2.1:22", "any"),
    ] {
        server.configure(&format!("{setting} {forbidden}"))?;
        laptop.overlayd(&["service", "ls"])?.ok()?;
        let program = h1.programs().join("overlayd");
        let installed = fs::read(&program)?;
        h1.add_program("overlayd", "exit 2")?;
        fails(&["refuses to forward", setting])?;
        fs::write(program, installed)?;
        server.configure(&format!("{setting} {allowed}"))?;
        laptop.overlayd(&["service", "ls"])?.ok()?;
    }

    h1.kill_agent()?;
    fails(&["the agent is not running on ssh://root@192.0.2.1"])?;
    let waiting = laptop.spawn(&["wait", "--in-sync"])?;
    h1.start_agent(&[])?;
    waiting.wait(RUN)?.ok()?;
    h1.stop_agent()?;
    fails(&["the agent is not running on", "systemctl start overlayd"])?;
    h1.start_agent(&[])?;

    server.configure(
        "DisableForwarding yes\nForceCommand echo Log in as ubuntu.; read -r line; exit 142",
    )?;
    let logins = server.logins();
    fails(&["did not run the command: Log in as ubuntu.", "another user"])?;
    super::make_release(lab, &laptop)?;
    laptop
        .sh("OVERLAYD_HOST= overlayd node add --init --from dist root@192.0.2.1")?
        .explains(1, &["Log in as ubuntu.", "another user"])?;
    ensure!(server.logins() == logins + 2, "a refused command was retried");
    leaves_nothing(lab, &laptop)
}

fn no_forwarding(lab: &Lab) -> Result<()> {
    let mut fleet = Fleet::start(lab)?;
    let laptop = Laptop::new(lab)?;
    laptop.allow(lab.host(2))?;
    let greeting = r#"ForceCommand echo welcome; eval "$SSH_ORIGINAL_COMMAND""#;
    fleet.servers[0].configure(&format!("DisableForwarding yes\nMaxSessions 4\n{greeting}"))?;
    write_stack(&laptop, STACK)?;
    let mut deployment = laptop.spawn(&["up"])?;
    deployment.until("a started replica", RUN, |output| output.find(": started"))?;
    fleet.servers[0].drop_connections()?;
    deployment.wait(RUN)?.ok()?;
    fleet.has("web", &[1, 1])?;

    let mut events = laptop.spawn(&["events", "--since", "1m", "--follow"])?;
    laptop.overlayd(&["network", "create", "ovt-net"])?.ok()?;
    events.until("an event", RUN, |output| output.find("ovt-net"))?;
    events.stop(Signal::KILL, RUN)?;
    leaves_nothing(lab, &laptop)
}

/// Hosts 1 and 2 are managers.
fn destinations(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let laptop = Laptop::new(lab)?;
    laptop.allow(lab.host(3))?;
    write_stack(&laptop, STACK)?;
    let listed = |line: &str| {
        let managers = "ssh://root@192.0.2.2,ssh://root@192.0.2.3,ssh://root@192.0.2.1";
        laptop.sh(&format!("OVERLAYD_HOST={managers} overlayd {line}"))
    };

    // A colleague's alias for h2 is h3 here.
    fleet
        .overlayd(1, &["node", "update", "h2", "--label-add", "overlayd.ssh=ssh://root@web1"])?
        .ok()?;
    laptop.write(
        ".ssh/config",
        "ControlPath ~/%C\nServerAliveInterval 5\nHost web1\nHostName 192.0.2.3\n",
    )?;
    listed("up --ssh-host h3=root@192.0.2.3:22")?.explains(0, &["through h1"])?;
    fleet.has("web", &[1, 1, 1])?;

    let logins = fleet.logins()[0];
    let with_master =
        "ssh -MNf root@192.0.2.1; overlayd up; overlayd node ls; ssh -O exit root@192.0.2.1";
    laptop.sh(with_master)?.ok()?;
    ensure!(fleet.logins()[0] == logins + 1, "the running master was not used");

    lab.host(1).stop_agent()?;
    listed("node ls")?
        .explains(1, &["timed out", "is not a manager", "the agent is not running"])?;
    laptop.allow(lab.host(2))?;
    listed("network create ovt-net")?.explains(0, &["through h2"])?;
    lab.host(1).start_agent(&[])?;
    leaves_nothing(lab, &laptop)
}

/// Uses the full binary, on a host.
fn local_commands(lab: &Lab) -> Result<()> {
    let h1 = lab.host(1);
    h1.set_agent_variable("OVERLAYD_HOST", "not a URL");
    lab.form_cluster()?;
    let server = Sshd::start(lab, h1)?;
    let exported = |line: &str| {
        let mut command = h1.command(binary()?);
        command.env("OVERLAYD_HOST", "ssh://root@192.0.2.1").args(line.split(' '));
        h1.spawn_command(command)?.wait(RUN)
    };
    for line in ["doctor", "detach web", "node leave", "network disconnect ovt-net web"] {
        exported(line)?.explains(2, &["the local machine", "unset OVERLAYD_HOST"])?;
    }
    for line in ["node pre-shutdown", "pre-remove", "completions bash"] {
        exported(line)?.ok()?;
    }
    ensure!(server.logins() == 0);
    exported("node ls")?.ok()?;
    ensure!(server.logins() == 1);
    Ok(())
}

/// The manager is h2, behind the jump host h1.
fn routes(lab: &Lab) -> Result<()> {
    let (fleet, laptop) = (Fleet::start(lab)?, Laptop::new(lab)?);
    fleet.overlayd(1, &["node", "promote", "h2"])?.ok()?;
    fleet.overlayd(2, &["wait", "--converged"])?.ok()?;
    up(&laptop, STACK)?.ok()?;
    ensure!(fleet.logins() == [1, 1, 1], "{:?}", fleet.logins());

    let config = "ForwardAgent yes\nControlMaster auto\nControlPath ~/%C\n\
                  Host prod\nHostName 192.0.2.2\nUser root\nProxyJump root@192.0.2.1\n";
    laptop.write(".ssh/config", config)?;
    for host in 1..=3 {
        fleet.intercept_docker(
            host,
            r#"[ -z "$SSH_CLIENT" ] || [ -z "$SSH_AUTH_SOCK" ] || exit 1"#,
        )?;
    }
    let script = "eval $(ssh-agent); trap 'ssh-agent -k' EXIT; overlayd -H ssh://prod up";
    laptop.sh(script)?.explains(0, &["through h2 (ssh://prod)"])?;
    let complete = "overlayd completions bash -- overlayd -H ssh://prod node inspect h";
    let names = laptop.sh(&format!("OVERLAYD_HOST= {complete}"))?.ok()?;
    ensure!(names == "h1\nh2\nh3\n", "{names}");
    leaves_nothing(lab, &laptop)?;

    // The hosts know each other's keys, but only the laptop's file decides.
    let unknown = |host| format!("Host {host}\nUserKnownHostsFile /dev/null\nHost *\n{config}");
    laptop.write("other", &unknown("192.0.2.1"))?;
    let script = "OVERLAYD_SSH_CONFIG=other script -qec 'overlayd -H ssh://prod node ls' /dev/null";
    let asked = laptop.sh(script)?;
    ensure!(asked.code == 1 && asked.stdout.contains("jump host, is not known"), "{asked}");
    laptop.allow(lab.host(3))?;
    laptop.write("other", &unknown("192.0.2.3"))?;
    let refused = laptop.overlayd(&["up", "--ssh-config", "other"])?;
    refused.explains(1, &["cannot connect to h3", "through the manager: Host key verification"])?;

    block_ssh_from_h1(lab, 3)?;
    laptop.write("other", &(unknown("192.0.2.3") + "Host *\nStrictHostKeyChecking accept-new"))?;
    let refused = laptop.overlayd(&["up", "--ssh-config", "other"])?;
    refused.explains(1, &["cannot connect to h3", "Host key verification failed"])?;
    laptop.overlayd(&["down"])?.ok()?;
    fleet.has("web", &[0, 0, 0])?;
    leaves_nothing(lab, &laptop)
}

/// A suspended command renews no lease and closes no connection, like one behind a dead network.
fn stale_lock(lab: &Lab) -> Result<()> {
    let (_fleet, laptop) = (Fleet::start(lab)?, Laptop::new(lab)?);
    let unhealthy = "*idle, healthcheck: {test: 'exit 1', interval: 1h}";
    write_stack(&laptop, &STACK.replace("*idle", unhealthy))?;
    let mut first = laptop.spawn(&["up"])?;
    first.until("a started replica", RUN, |output| output.find(": started"))?;
    first.signal(Signal::STOP)?;
    up(&laptop, STACK)?.ok()?;
    // A CI runner kills the children of a cancelled command too.
    let kill_children = "for pid in $(pgrep -P $0); do kill -KILL $pid; done";
    lab.host(1).exec(&["sh", "-c", kill_children, &first.pid().to_string()])?;
    first.stop(Signal::KILL, RUN)?;
    leaves_nothing(lab, &laptop)
}

fn older_manager(lab: &Lab) -> Result<()> {
    lab.hosts().iter().for_each(|host| host.install(Some(Release::Previous)));
    let (fleet, laptop) = (Fleet::start(lab)?, Laptop::new(lab)?);
    up(&laptop, STACK)?.ok()?;
    fleet.has("web", &[1, 1])?;
    for line in ["status", "service ls", "stack ps shop", "logs web", "events --since 1h"] {
        laptop.sh(&format!("overlayd {line}"))?.ok()?;
    }
    laptop.overlayd(&["up", "--save"])?.ok()?;
    laptop.overlayd(&["stack", "ls"])?.prints(&["shop"])?;

    // The worker's agent confirms that a direct login has reached the right machine.
    laptop.allow(lab.host(2))?;
    block_ssh_from_h1(lab, 2)?;
    laptop.overlayd(&["up"])?.prints(&["up to date"])?;
    leaves_nothing(lab, &laptop)
}

fn block_ssh_from_h1(lab: &Lab, host: usize) -> Result<()> {
    let rules = format!(
        "add table ip ovt; add chain ip ovt out {{ type filter hook output priority 0; }}; \
         add rule ip ovt out ip daddr {} tcp dport 22 reject with tcp reset",
        lab.host(host).address()
    );
    lab.host(1).exec(&["nft", &rules]).map(drop)
}
