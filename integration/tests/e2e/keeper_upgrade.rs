//! An agent replaces a keeper of another build, under traffic that is never retried.

mod probes;

use std::fs::{self, OpenOptions};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{
    Feature, Host, Job, Lab, Namespace, Release, Sandbox, Scenario, binary, eventually,
};
use rustix::process::{Pid, Signal, kill_process};

use self::probes::{Connection, HOST_DNS, Probes, SANDBOX_DNS};
use crate::discovery::has_running;
use crate::machine::{Machine, shared};

pub(crate) fn scenarios() -> Vec<Scenario> {
    let systemd = [Feature::OVERLAY, &[Feature::Systemd]].concat();
    vec![
        Scenario::new("keeper_upgrade::from_the_previous_release_and_back", 2, up_and_back)
            .needs_release(Release::Previous),
        Scenario::new("keeper_upgrade::survives_a_killed_successor_and_agent", 1, killed)
            .full_tier(),
        Scenario::new("keeper_upgrade::without_ptrace_the_old_keeper_stays", 1, denied)
            .needs_release(Release::Previous),
        Scenario::new(
            "keeper_upgrade::successor_is_the_main_process_of_the_unit",
            1,
            under_systemd,
        )
        .needs(&systemd)
        .needs_release(Release::Previous),
    ]
}

fn up_and_back(lab: &Lab) -> Result<()> {
    let (h1, h2) = (lab.host(1), lab.host(2));
    for host in lab.hosts() {
        host.install(Some(Release::Previous));
    }
    let (a, mut probes) = start(lab)?;
    h2.expect_network("app")?;
    let b = h2.run("app", "b", &["sleep", "600"])?;
    eventually("the tunnel is up", TIMEOUT, || a.ping(b.v4()))?;
    probes.stream(&a, &b)?;
    probes.one_flow(h1.namespace(), "a.app.overlay.internal")?;
    probes.advance()?;

    let released = keeper(h1)?;
    h1.switch_to(None)?;
    let upgraded = replaced(h1, released, &binary()?)?;
    probes.advance()?;
    accepts_changes(h1, &a, "after-upgrade")?;
    let log = fs::read_to_string(h1.run_dir().join("keeper.log"))?;
    let drain = log.split_once("draining").and_then(|(_, rest)| rest.split_once("keeper is ready"));
    let has_agent = drain.is_some_and(|(during, _)| during.contains("role=Agent"));
    ensure!(has_agent, "the successor accepted no changes while the old keeper drained: {log}");

    h1.switch_to(None)?;
    accepts_changes(h1, &a, "after-restart")?;
    ensure!(keeper(h1)? == upgraded, "an agent of the same build replaced the keeper");

    h1.switch_to(Some(Release::Previous))?;
    let rolled_back = replaced(h1, upgraded, &Release::Previous.binary()?)?;
    accepts_changes(h1, &a, "after-rollback")?;
    ensure!(keeper(h1)? == rolled_back, "the released agent replaced its own keeper");
    probes.advance()?;

    h1.switch_to(None)?;
    replaced(h1, rolled_back, &binary()?)?;
    probes.finish()
}

fn killed(lab: &Lab) -> Result<()> {
    let h1 = lab.host(1);
    let (a, probes) = start(lab)?;
    h1.overlayd(&["network", "update", "app", "--discovery"])?.ok()?;
    has_running(h1, &h1.discovery_socket("app"), &["a"])?;
    let old = keeper(h1)?;
    let next = other_build(&lab.directory())?;
    // An open connection keeps the old keeper draining, which leaves time to kill a process.
    let draining = |connection: &mut Connection, count| {
        eventually("a successor drains the old keeper", TIMEOUT, || {
            connection.query()?;
            let log = fs::read_to_string(h1.run_dir().join("keeper.log"))?;
            ensure!(log.matches("draining the old keeper").count() == count, "{log}");
            keepers(h1)?.into_iter().find(|pid| *pid != old).context("no successor")
        })
    };
    // A killed process loses the queries that it has read, so only the port is probed during the
    // first kill.
    probes.finish()?;
    let mut probes = Probes::default();
    probes.rival(h1.namespace());

    h1.stop_agent()?;
    let mut connection = Connection::open(h1.namespace())?;
    let agent = start_agent(h1, &[], &next)?;
    let successor = draining(&mut connection, 1)?;
    // While the binary is not executable, the agent cannot start another successor, so only the old
    // keeper can answer.
    h1.exec(&["chmod", "a-x", &next.to_string_lossy()])?;
    kill(successor)?;
    upgrade_problem(h1, "could not be replaced")?;
    ensure!(keeper(h1)? == old, "the old keeper is gone");
    probes.dns(&Namespace::of_process(a.pid()), SANDBOX_DNS, "a");
    probes.dns(h1.namespace(), HOST_DNS, "a.app.overlay.internal");
    probes.plugin(&plugin_socket(h1));
    probes.advance()?;

    connection = Connection::open(h1.namespace())?;
    h1.exec(&["chmod", "a+x", &next.to_string_lossy()])?;
    let successor = draining(&mut connection, 2)?;
    agent.stop(Signal::KILL, TIMEOUT)?;
    let _agent = start_agent(h1, &[], &next)?;
    drop(connection);
    ensure!(replaced(h1, old, &next)? == successor, "the upgrade started over");
    has_running(h1, &h1.discovery_socket("app"), &["a"])?;
    accepts_changes(h1, &a, "afterwards")?;
    probes.finish()
}

fn denied(lab: &Lab) -> Result<()> {
    let h1 = lab.host(1);
    h1.install(Some(Release::Previous));
    let (_a, probes) = start(lab)?;
    let old = keeper(h1)?;
    h1.stop_agent()?;
    h1.install(None);
    let wrapper = ["setpriv", "--bounding-set", "-sys_ptrace"];
    let _agent = start_agent(h1, &wrapper, &binary()?)?;
    upgrade_problem(h1, "CAP_SYS_PTRACE")?;
    h1.overlayd(&["network", "create", "later"])?.ok()?;
    // Run the sandbox under the same wrapper, because the agent cannot enter the namespace of a
    // process that has more capabilities than the agent.
    let run = ["run", "--network", "later", "--name", "c", "--", "getent", "hosts", "c.later"];
    h1.exec(&[&wrapper[..], &[&binary()?.to_string_lossy()], &run].concat())?;
    ensure!(keeper(h1)? == old, "the old keeper is gone");
    probes.finish()
}

fn under_systemd(lab: &Lab) -> Result<()> {
    let h1 = lab.host(1);
    let files = shared(lab);
    fs::create_dir(&files)?;
    fs::copy(Release::Previous.binary()?, files.join("previous"))?;
    fs::copy(binary()?, files.join("current"))?;
    other_build(&files)?;
    fs::write(files.join("overlayd-keeper.service"), RELEASED_KEEPER_UNIT)?;
    fs::write(files.join("overlayd.service"), RELEASED_AGENT_UNIT)?;
    fs::write(files.join("stack.yaml"), STACK)?;
    let machine = Machine::boot(lab, h1)?;
    let sh = |script: &str| machine.run(&["sh", "-ec", script]);
    let install = |build: &str| {
        sh(&format!("ln -sf /mnt/{build} /usr/bin/overlayd; systemctl restart overlayd"))
    };
    let show = |property: &str| {
        sh(&format!("systemctl show --value --property {property} overlayd-keeper"))
            .map(|value| value.trim().to_owned())
    };
    sh("cp /mnt/*.service /etc/systemd/system; systemctl daemon-reload")?;
    install("previous")?;
    sh("overlayd init; overlayd apply -f /mnt/stack.yaml")?;
    let name = "shop_web.shop_front.overlay.internal";
    eventually("the host resolves the service", TIMEOUT, || probes::resolve(h1.namespace(), name))?;
    let mut probes = Probes::default();
    probes.dns(h1.namespace(), HOST_DNS, name);
    probes.rival(h1.namespace());

    for build in ["current", "other"] {
        probes.advance()?;
        install(build)?;
        eventually("the successor is the unit's only process", TIMEOUT, || {
            let pid = show("MainPID")?;
            let state = sh(&format!(
                "readlink /proc/{pid}/exe; cat /sys/fs/cgroup/system.slice/overlayd-keeper.service/cgroup.procs"
            ))?;
            ensure!(state == format!("/mnt/{build}\n{pid}\n"), "{state}");
            Ok(())
        })?;
    }
    let successor = show("MainPID")?;
    sh("systemctl stop overlayd")?;
    probes.finish()?;
    ensure!(show("MainPID")? == successor && show("NRestarts")? == "0", "the unit was restarted");
    eventually("the successor logs to the unit's journal", TIMEOUT, || {
        sh("journalctl --unit overlayd-keeper | grep 'draining the old keeper'")
    })?;

    sh(&format!("kill -KILL {successor}"))?;
    eventually("systemd restarts the keeper", TIMEOUT, || {
        ensure!(show("NRestarts")? == "1" && show("SubState")? == "running", "not yet");
        Ok(())
    })
}

/// Forms a cluster. Host 1 gets the endpoint `a` on the encrypted network `app`, a published port,
/// Docker's plugin socket, and probes for them.
fn start(lab: &Lab) -> Result<(Sandbox, Probes)> {
    for host in lab.hosts() {
        let (plugin, engine) = (plugin_socket(host), host.home().join("no-docker.sock"));
        let (plugin, engine) = (plugin.display(), engine.display());
        let mut file = OpenOptions::new().append(true).open(host.config_file())?;
        writeln!(
            file,
            "wireguard: userspace\ndocker: {{plugin_socket: {plugin}, socket: {engine}}}"
        )?;
    }
    lab.form_cluster()?;
    let h1 = lab.host(1);
    h1.overlayd(&["network", "create", "app", "--encrypted"])?.ok()?;
    h1.apply(STACK)?;
    let a = h1.run("app", "a", &["sleep", "600"])?;
    let name = "a.app.overlay.internal";
    eventually("the host resolves the endpoint", TIMEOUT, || {
        probes::resolve(h1.namespace(), name)
    })?;
    let (mut probes, sandbox) = (Probes::default(), Namespace::of_process(a.pid()));
    probes.dns(&sandbox, SANDBOX_DNS, "a");
    probes.dns(h1.namespace(), HOST_DNS, name);
    probes.forwarded_dns(lab, &sandbox)?;
    probes.rival(h1.namespace());
    probes.plugin(&plugin_socket(h1));
    probes.advance()?;
    Ok((a, probes))
}

/// Copies the binary to `other` in `directory` and appends a byte, which makes it a different build
/// of the same version.
fn other_build(directory: &Path) -> Result<PathBuf> {
    let path = directory.join("other");
    // Copy in a child process. If this process wrote the file, a fork in another thread could keep
    // it open for writing, and it could not be executed.
    let mut copy = std::process::Command::new("sh");
    copy.args(["-ec", r#"cp "$0" "$1"; echo >>"$1""#]).arg(binary()?).arg(&path);
    ensure!(copy.status()?.success(), "cannot copy the binary");
    Ok(path)
}

/// Starts an agent from any executable, behind a wrapper command.
fn start_agent(host: &Host, wrapper: &[&str], program: &Path) -> Result<Job> {
    let mut command = host.command("env");
    command.args(wrapper).arg(program).args(["agent", "--name", host.name(), "--config"]);
    command.arg(host.config_file());
    host.spawn_command(command)
}

fn plugin_socket(host: &Host) -> PathBuf {
    host.home().join("plugin.sock")
}

fn keepers(host: &Host) -> Result<Vec<u32>> {
    let pid = |line: &str| Ok(line.split(' ').nth(1).context("a process has a pid")?.parse()?);
    host.traces()?.having("keeper --run-dir").map(pid).collect()
}

/// The host's only keeper.
fn keeper(host: &Host) -> Result<u32> {
    eventually("one keeper runs", TIMEOUT, || match keepers(host)?[..] {
        [pid] => Ok(pid),
        ref pids => anyhow::bail!("keepers: {pids:?}"),
    })
}

/// Waits until a keeper that runs `program` has replaced `old`.
fn replaced(host: &Host, old: u32, program: &Path) -> Result<u32> {
    let new = eventually("the keeper is replaced", TIMEOUT, || {
        let pid = keeper(host)?;
        ensure!(pid != old, "{}", host.json(&["status"])?["problems"]);
        Ok(pid)
    })?;
    let running = fs::read_link(format!("/proc/{new}/exe"))?;
    ensure!(running == program.canonicalize()?, "the keeper runs {}", running.display());
    Ok(new)
}

/// Checks that the agent controls the keeper: a new endpoint gets a resolver and a DNS record.
fn accepts_changes(host: &Host, client: &Sandbox, name: &str) -> Result<()> {
    eventually("the agent has started", TIMEOUT, || host.list(&["network", "ls"]))?;
    let new = host.run("app", name, &["sleep", "600"])?;
    new.resolve("a", 4)?;
    eventually("the new endpoint resolves", TIMEOUT, || client.resolve(name, 4))?;
    let problems = host.json(&["status"])?["problems"].clone();
    let mut codes = problems.as_array().context("a list")?.iter().map(|problem| &problem["code"]);
    ensure!(!codes.any(|code| code == "keeper" || code == "keeper_version"), "{problems}");
    Ok(())
}

/// Waits until `status` gives this reason for an old keeper, and the command that restarts it.
fn upgrade_problem(host: &Host, reason: &str) -> Result<()> {
    eventually("status reports the old keeper", TIMEOUT, || {
        let problems = host.json(&["status"])?["problems"].clone();
        let mut all = problems.as_array().context("a list")?.iter();
        let found = all.find(|problem| problem["code"] == "keeper_version");
        let text = found.with_context(|| problems.to_string())?.to_string();
        ensure!(text.contains(reason) && text.contains("restart overlayd-keeper"), "{text}");
        Ok(())
    })
}

fn kill(pid: u32) -> Result<()> {
    Ok(kill_process(Pid::from_raw(pid.try_into()?).context("a pid")?, Signal::KILL)?)
}

const STACK: &str = "name: shop
services: {web: {networks: [front], ports: ['8080:80', '8080:80/udp']}}
networks: {front: {}}
";
/// The settings of the previous release's units. A running keeper was started from them, whatever
/// is installed later.
const RELEASED_KEEPER_UNIT: &str = "[Service]
Type=notify
ExecStartPre=/bin/mkdir -p -m 0750 /run/overlayd
ExecStart=/usr/bin/overlayd keeper --run-dir /run/overlayd
Restart=always
RestartSec=1
LimitNOFILE=524288
OOMScoreAdjust=-500
";
const RELEASED_AGENT_UNIT: &str = "[Unit]
Wants=overlayd-keeper.service
After=overlayd-keeper.service
[Service]
Type=notify
ExecStart=/usr/bin/overlayd agent
Restart=always
WatchdogSec=60
LimitNOFILE=65536
";
const TIMEOUT: Duration = Duration::from_secs(60);
