//! `run`, `attach` and `detach`: an endpoint lives exactly as long as it should.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Host, Lab, Scenario, binary, eventually, eventually_lacks};
use rustix::process::Signal;

use crate::names::SERVER;

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new("sandboxes::run_is_as_the_command_itself", 1, run_is_as_the_command_itself),
        Scenario::new(
            "sandboxes::a_killed_cli_takes_its_command_and_endpoint_along",
            1,
            a_killed_cli,
        ),
        Scenario::new(
            "sandboxes::an_endpoint_whose_command_ended_while_the_agent_was_dead_goes",
            2,
            ended_meanwhile,
        )
        .full_tier(),
        Scenario::new(
            "sandboxes::a_namespace_is_attached_and_detached",
            2,
            a_namespace_is_attached_and_detached,
        ),
        Scenario::new(
            "sandboxes::a_process_is_attached_until_it_ends",
            2,
            a_process_is_attached_until_it_ends,
        )
        .full_tier(),
        Scenario::new("sandboxes::one_is_on_several_networks", 2, on_several_networks),
        Scenario::new("sandboxes::a_wanted_address_is_given", 2, a_wanted_address_is_given)
            .full_tier(),
    ]
}

const SOON: Duration = Duration::from_secs(10);

fn on_several_networks(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    for (name, flags) in [
        ("back", &["--internal"][..]),
        ("app", &["--subnet", "10.77.0.0/24"]),
        ("late", &["--subnet", "10.78.0.0/24"]),
    ] {
        h1.overlayd(&[&["network", "create", name][..], flags].concat())?.ok()?;
        h2.expect_network(name)?;
    }
    let peers = ["back", "app", "late"].map(|network| h2.run(network, "peer", SERVER));
    let [back, app, late] = peers;
    let (back, app, late) = (back?, app?, late?);
    let flags = ["--network", "app", "--ip", "10.77.0.9", "--label", "tier=front"];
    let both = h1.run_with("back", "both", &flags, SERVER)?;
    let on = |network: &str| h2.json(&["endpoint", "inspect", &format!("{network}/both")]);
    h2.expect_endpoint("app/both")?;
    ensure!(on("app")?["ips"][0] == "10.77.0.9", "an address goes to the network that has it");
    for (peer, name) in [(&back, "peer.back"), (&app, "peer.app")] {
        let page = eventually(name, SOON, || both.curl(&format!("http://{name}/")))?;
        ensure!(page == "hello from h2\n", "{page}");
        let page = eventually("both", SOON, || peer.curl("http://both/"))?;
        ensure!(page == "hello from h1\n", "{page}");
    }
    let routes = both.exec(&["ip", "route", "show", "default"])?;
    ensure!(routes.contains("10.77.0.1") && !routes.contains("10.78."), "{routes}");

    h1.overlayd(&["network", "connect", "late", "app/both", "--alias", "also"])?.ok()?;
    for name in ["both", "also"] {
        eventually("it is on a third", SOON, || late.curl(&format!("http://{name}/")))?;
    }
    ensure!(on("late")?["labels"]["tier"] == "front", "what it is goes along");
    h1.overlayd(&["network", "disconnect", "late", "both"])?.ok()?;
    ensure!(late.curl(&format!("http://{}/", both.v4())).is_err());
    ensure!(app.curl("http://both/")? == "hello from h1\n", "the others stay");
    drop(both);
    eventually_lacks("all of it ends", SOON, "both", || h2.overlayd(&["endpoint", "ls"])?.ok())?;

    for (words, why) in [
        (
            &["run", "--network", "app", "--network", "nowhere", "--", "true"][..],
            "no network nowhere",
        ),
        (
            &["run", "--network", "app", "--network", "late", "--ip", "10.79.0.1", "--", "true"],
            "10.79.0.1 is not in a subnet of any of these",
        ),
    ] {
        h1.overlayd(words)?.explains(125, &[why])?;
    }
    h1.overlayd(&["network", "connect", "late", "app/peer"])?.explains(1, &["on h2"])?;
    h1.overlayd(&["network", "disconnect", "late", "nobody"])?.explains(1, &["late/nobody"])?;
    let left = h1.list(&["endpoint", "ls"])?;
    ensure!(left.len() == 3, "something of what failed is left: {left:?}");
    Ok(())
}

fn run_is_as_the_command_itself(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let host = lab.host(1);
    host.overlayd(&["network", "create", "app"])?.ok()?;
    let run = |script: &str| host.overlayd(&["run", "--network", "app", "--", "sh", "-c", script]);

    let done = run("echo out; echo err >&2; exit 7")?;
    ensure!(done.stdout == "out\n" && done.stderr == "err\n" && done.code == 7, "{done}");
    ensure!(run("kill -TERM $$")?.code == 128 + 15, "a death by signal is not told");
    let here = run("pwd")?.ok()?;
    ensure!(here.trim() == host.home().to_string_lossy(), "the command runs in {here}");

    // The command receives stdin, including EOF.
    let mut command = host.command("sh");
    command.args(["-c", "printf 'one two' | \"$0\" run --network app -- wc -w"]).arg(binary()?);
    ensure!(
        host.spawn_command(command)?.wait(Duration::from_secs(20))?.ok()?.trim() == "2",
        "stdin is lost"
    );

    // The hostname, MAC and DNS flags work like Docker's.
    let flags = "--name web --hostname box.example --mac 02:00:00:00:00:07 --add-host db:192.0.2.7 --dns-search corp.example --dns-option timeout:1";
    let script = "hostname; ip link show eth0; getent hosts db; cat /etc/resolv.conf";
    let args: Vec<_> = ["run", "--network", "app"].into_iter().chain(flags.split(' ')).collect();
    let said = host.overlayd(&[&args[..], &["--", "sh", "-c", script]].concat())?.ok()?;
    let own = [
        "box.example\n",
        "link/ether 02:00:00:00:00:07",
        "192.0.2.7 ",
        "search corp.example\n",
        "timeout:1",
    ];
    ensure!(own.iter().all(|own| said.contains(own)), "{said}");
    let wrong = [&args[..], &["--add-host", "db:here", "--", "true"]].concat();
    host.overlayd(&wrong)?.explains(2, &["\"db:here\" is not NAME:IP"])?;

    // Signals are forwarded, and `run` waits for the command to handle them.
    for (signal, name) in
        [(Signal::TERM, "TERM"), (Signal::INT, "INT"), (Signal::HUP, "HUP"), (Signal::USR1, "USR1")]
    {
        let script = format!(
            "trap 'echo got {name}; exit 9' {name}; echo ready; while :; do sleep 0.05; done"
        );
        let mut job = host.spawn(&["run", "--network", "app", "--", "sh", "-c", &script])?;
        job.expect_output("ready", Duration::from_secs(10))?;
        let done = job.stop(signal, Duration::from_secs(10))?;
        ensure!(done.code == 9 && done.stdout.contains(&format!("got {name}")), "{done}");
    }
    nothing_is_attached(host)
}

fn a_killed_cli(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let host = lab.host(1);
    host.overlayd(&["network", "create", "app"])?.ok()?;
    let before = host.settled_traces()?;
    let mut sandbox = host.run("app", "web", &["sleep", "600"])?;
    let pid = sandbox.pid();
    sandbox.job().signal(Signal::KILL)?;
    eventually("the command is gone", Duration::from_secs(5), || {
        ensure!(!std::path::Path::new(&format!("/proc/{pid}")).exists(), "process {pid} lives on");
        Ok(())
    })?;
    nothing_is_attached(host)?;
    eventually("the kernel is as before", Duration::from_secs(10), || {
        host.traces()?.same_as(&before)
    })
}

fn ended_meanwhile(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (host, other) = (lab.host(1), lab.host(2));
    host.overlayd(&["network", "create", "app"])?.ok()?;
    let before = host.settled_traces()?;
    let (gone, stays) =
        (host.run("app", "gone", &["sleep", "600"])?, host.run("app", "stays", &["sleep", "600"])?);
    host.kill_agent()?;
    // The CLI cannot reach the agent, but still returns the command's exit status.
    let done = gone.into_job().stop(Signal::TERM, Duration::from_secs(10))?;
    ensure!(done.code == 128 + 15, "{done}");
    host.start_agent(&[])?;
    for at in [host, other] {
        eventually(&format!("{} lists what is left", at.name()), Duration::from_secs(10), || {
            let names: Vec<_> =
                at.list(&["endpoint", "ls"])?.iter().map(|one| one["name"].clone()).collect();
            ensure!(names == ["stays"], "{names:?}");
            Ok(())
        })?;
    }
    drop(stays);
    nothing_is_attached(host)?;
    eventually("the kernel is as before", Duration::from_secs(10), || {
        let now = host.traces()?;
        let left: Vec<_> = now
            .having("netns/")
            .chain(now.having("ov-"))
            .filter(|line| before.having(line).next().is_none())
            .collect();
        ensure!(left.is_empty(), "{left:?}");
        Ok(())
    })
}

fn a_namespace_is_attached_and_detached(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    h1.overlayd(&["network", "create", "app"])?.ok()?;
    let peer = h2.run("app", "peer", &["sleep", "600"])?;
    let sandbox = lab.namespace("box")?;
    let path = sandbox.path().to_string_lossy().into_owned();
    let args =
        ["attach", "--network", "app", "--name", "box", "--netns", &path, "--ifname", "net7"];
    let attached = h1.json(&args)?;
    let address = attached["ips"][0].as_str().context("no address")?.to_owned();
    eventually("the namespace is reached by name", Duration::from_secs(10), || {
        peer.ping("box")?;
        peer.ping(&address)
    })?;
    ensure!(
        sandbox.ip(&["addr", "show", "dev", "net7"])?.contains(&address),
        "the interface has another name or address"
    );

    // The endpoint outlives the agent, which adopts it after a restart.
    h1.kill_agent()?;
    peer.ping(&address)?;
    h1.start_agent(&[])?;
    peer.ping(&address)?;

    h1.overlayd(&["detach", "app/box"])?.ok()?;
    eventually("the namespace is as before", Duration::from_secs(10), || {
        ensure!(sandbox.ip(&["addr", "show", "dev", "net7"]).is_err(), "net7 is left");
        ensure!(sandbox.exists(), "the namespace itself is gone: it is not ours");
        Ok(())
    })?;
    nothing_is_attached(h1)
}

fn a_process_is_attached_until_it_ends(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    h1.overlayd(&["network", "create", "app"])?.ok()?;
    let peer = h2.run("app", "peer", &["sleep", "600"])?;
    let mut command = h1.command("unshare");
    command.args(["--net", "sleep", "600"]);
    let process = h1.spawn_command(command)?;
    let pid = process.pid().to_string();
    eventually("the process has its own namespace", Duration::from_secs(5), || {
        let own = std::fs::read_link(format!("/proc/{pid}/ns/net"))?;
        ensure!(own != std::fs::read_link("/proc/self/ns/net")?, "not yet");
        ensure!(std::fs::read_to_string(format!("/proc/{pid}/comm"))?.trim() == "sleep", "not yet");
        Ok(())
    })?;
    h1.overlayd(&["attach", "--network", "app", "--name", "proc", "--pid", &pid])?.ok()?;
    eventually("the process is reached by name", Duration::from_secs(10), || peer.ping("proc"))?;
    drop(process);
    nothing_is_attached(h1)
}

fn a_wanted_address_is_given(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    h1.overlayd(&["network", "create", "app", "--subnet", "10.77.0.0/24", "--ipv6=false"])?.ok()?;
    h2.expect_network("app")?;
    // A host can use any static address, requesting it from the range's owner if necessary.
    let first = h1.run_with("app", "low", &["--ip", "10.77.0.7"], &["sleep", "600"])?;
    let second = h2.run_with("app", "high", &["--ip", "10.77.0.207"], &["sleep", "600"])?;
    let third = h2.run_with("app", "next", &["--ip", "10.77.0.8"], &["sleep", "600"])?;
    ensure!(
        [first.v4(), second.v4(), third.v4()] == ["10.77.0.7", "10.77.0.207", "10.77.0.8"],
        "{first:?} {second:?} {third:?}"
    );
    eventually("they talk", Duration::from_secs(10), || {
        first.ping("10.77.0.207")?;
        first.ping("10.77.0.8")
    })?;
    // Rejected addresses: in use locally, in use remotely, outside the subnet, and reserved.
    for (taken, word) in [
        ("10.77.0.7", "10.77.0.7"),
        ("10.77.0.207", "10.77.0.207"),
        ("10.78.0.1", "10.77.0.0/24"),
        ("10.77.0.1", "10.77.0.1"),
    ] {
        h1.overlayd(&["run", "--network", "app", "--ip", taken, "--", "true"])?
            .explains(125, &[word])?;
    }
    Ok(())
}

pub(crate) fn nothing_is_attached(host: &Host) -> Result<()> {
    eventually(&format!("no endpoint of {} is left", host.name()), Duration::from_secs(10), || {
        let endpoints = host.list(&["endpoint", "ls"])?;
        let own: Vec<_> = endpoints.iter().filter(|one| one["node"] == host.name()).collect();
        ensure!(own.is_empty(), "{own:?}");
        Ok(())
    })
}
