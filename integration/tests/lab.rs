//! Tests of the lab itself.

use std::env;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Feature, Lab, Namespace, Owner, Scenario, eventually, reap};

fn main() -> ExitCode {
    if env::var_os(ABANDON).is_some() {
        return abandon();
    }
    let lab = |name, hosts, test| Scenario::new(name, hosts, test).needs(Feature::LAB);
    integration::main(vec![
        lab(
            "lab::hosts_reach_each_other_and_the_outside",
            3,
            hosts_reach_each_other_and_the_outside,
        ),
        lab("lab::a_cut_stops_both_ways_until_healed", 3, a_cut_stops_both_ways_until_healed),
        lab("lab::a_dropped_lab_leaves_nothing", 1, a_dropped_lab_leaves_nothing),
        lab(
            "lab::a_killed_run_is_reaped_and_a_living_one_spared",
            1,
            a_killed_run_is_reaped_and_a_living_one_spared,
        ),
        lab("lab::a_job_tells_its_output_and_its_end", 1, a_job_tells_its_output_and_its_end),
        lab(
            "lab::traces_show_what_was_added_and_what_is_gone",
            1,
            traces_show_what_was_added_and_what_is_gone,
        ),
        lab("lab::a_failure_leaves_captures", 2, a_failure_leaves_captures),
        lab("lab::the_outside_resolves_its_one_name", 1, the_outside_resolves_its_one_name),
    ])
}

fn hosts_reach_each_other_and_the_outside(lab: &Lab) -> Result<()> {
    for host in lab.hosts() {
        for other in lab.hosts() {
            ping(host.namespace(), &other.address())?;
        }
        ping(host.namespace(), lab.outside())?;
    }
    Ok(())
}

fn a_cut_stops_both_ways_until_healed(lab: &Lab) -> Result<()> {
    let reaches =
        |from: usize, to: usize| ping(lab.host(from).namespace(), &lab.host(to).address());
    lab.cut(&[1], &[2, 3])?;
    for (from, to) in [(1, 2), (2, 1), (1, 3), (3, 1)] {
        ensure!(reaches(from, to).is_err(), "h{from} still reaches h{to}");
    }
    reaches(2, 3)?;
    lab.heal()?;
    for (from, to) in [(1, 2), (2, 1), (1, 3), (3, 1)] {
        // An ARP request lost during the partition is retried after a second.
        eventually("the healed way carries again", Duration::from_secs(5), || reaches(from, to))?;
    }
    ensure!(lab.cut(&[1], &[4]).is_err(), "a host that is not there was cut");
    Ok(())
}

fn a_dropped_lab_leaves_nothing(_: &Lab) -> Result<()> {
    let lab = Lab::new(1)?;
    let owner = lab.owner();
    let pids = populate(&lab)?;
    drop(lab);
    is_gone(&owner, &pids)
}

fn a_killed_run_is_reaped_and_a_living_one_spared(living: &Lab) -> Result<()> {
    let mut run =
        Command::new(env::current_exe()?).env(ABANDON, "1").stdout(Stdio::piped()).spawn()?;
    let mut lines = BufReader::new(run.stdout.take().context("stdout is a pipe")?).lines();
    let mut line =
        || lines.next().context("the run ended early")?.context("the run's stdout cannot be read");
    let owner: Owner = line()?.parse()?;
    let pids: Vec<u32> = line()?.split(' ').map(str::parse).collect::<Result<_, _>>()?;
    ensure!(reap()?.is_empty(), "a lab was reaped whose run is alive");
    ensure!(owner.directory().exists(), "the run has no directory");
    run.kill()?;
    run.wait()?;
    // Labs of other tests that run beside this one may reap it too.
    eventually("the killed run's lab is gone", Duration::from_secs(10), || {
        reap()?;
        is_gone(&owner, &pids)
    })?;
    ping(living.host(1).namespace(), living.outside())
}

fn a_job_tells_its_output_and_its_end(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    let job = |script: &str| {
        let mut command = host.command("sh");
        command.args(["-c", script]);
        host.spawn_command(command)
    };
    let mut greeting = job("echo hello; sleep 60")?;
    greeting
        .until("a greeting", Duration::from_secs(5), |text| text.contains("hello").then_some(()))?;
    ensure!(greeting.is_running()?, "it should sleep");
    ensure!(
        greeting.stop(rustix::process::Signal::TERM, Duration::from_secs(5))?.code == 128 + 15,
        "not ended by the signal"
    );

    let done = job("echo why >&2; exit 3")?.wait(Duration::from_secs(5))?;
    done.clone().explains(3, &["WHY"])?;
    ensure!(
        done.clone().ok().is_err() && done.fails(1).is_err(),
        "a failure passed for something else"
    );

    let endless = job("sleep 60")?;
    let pid = endless.pid();
    ensure!(endless.wait(Duration::from_millis(50)).is_err(), "an endless job ended");
    ensure!(!Path::new(&format!("/proc/{pid}")).exists(), "a job outlived its deadline");
    ensure!(
        job("exit 0")?.until("nothing", Duration::from_secs(5), |_| None::<()>).is_err(),
        "an end was not noticed"
    );
    Ok(())
}

fn traces_show_what_was_added_and_what_is_gone(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    let before = host.traces()?;
    host.traces()?.same_as(&before)?;
    for (make, unmake) in [
        ("ip link add ov-left type bridge", "ip link del ov-left"),
        ("ip route add 203.0.113.0/24 dev eth0", "ip route del 203.0.113.0/24 dev eth0"),
        ("ip rule add fwmark 7 table 7", "ip rule del fwmark 7 table 7"),
        ("nft add table inet overlayd", "nft delete table inet overlayd"),
        ("ip link set eth0 mtu 1400", "ip link set eth0 mtu 1500"),
    ] {
        let step = |line: &str| host.exec(&line.split(' ').collect::<Vec<_>>());
        step(make)?;
        ensure!(host.traces()?.same_as(&before).is_err(), "not noticed: {make}");
        step(unmake)?;
        eventually(&format!("all is as before: {unmake}"), Duration::from_secs(5), || {
            host.traces()?.same_as(&before)
        })?;
    }
    let mut command = host.command("sleep");
    command.arg("60");
    let sleeper = host.spawn_command(command)?;
    eventually("the process is noticed", Duration::from_secs(5), || {
        ensure!(host.traces()?.having("sleep 60").count() == 1, "it is not");
        Ok(())
    })?;
    drop(sleeper);
    host.traces()?.same_as(&before)?;

    // An `nft` process is a leftover only if it outlives its parent.
    let mut command = host.command("sh");
    command.args(["-c", "nft monitor & echo $$ $! .; wait"]);
    let mut asker = host.spawn_command(command)?;
    let [asker, question] = asker.until("both run", Duration::from_secs(5), |text| {
        let mut pids = text.split_once(" .")?.0.split(' ').map(str::to_owned);
        Some([pids.next()?, pids.next()?])
    })?;
    let shown = |pid: &str| -> Result<usize> {
        Ok(host.traces()?.having(&format!("process {pid} ")).count())
    };
    eventually("the shell's child has become nft", Duration::from_secs(5), || {
        let command = fs::read_to_string(format!("/proc/{question}/cmdline"))?;
        ensure!(command.starts_with("nft"), "it is still {command}");
        Ok(())
    })?;
    ensure!((shown(&asker)?, shown(&question)?) == (1, 0), "a question is taken for a trace");
    host.exec(&["kill", "-s", "KILL", &asker])?;
    eventually("the question is noticed", Duration::from_secs(5), || {
        ensure!(shown(&question)? == 1, "it is not");
        Ok(())
    })?;
    host.exec(&["kill", &question])?;
    eventually("it is gone", Duration::from_secs(5), || host.traces()?.same_as(&before))
}

fn a_failure_leaves_captures(lab: &Lab) -> Result<()> {
    ping(lab.host(1).namespace(), &lab.host(2).address())?;
    let place = lab.capture("lab::a_failure_leaves_captures")?;
    for file in [
        "h1/host/nft-list-ruleset.txt",
        "h2/host/ip-d-j-p-link-show.txt",
        "fabric/bridge-d-fdb-show.txt",
    ] {
        ensure!(place.join(file).is_file(), "no {file} in {}", place.display());
    }
    // 24 bytes are the header of an empty pcap file.
    let recorded = fs::metadata(place.join("fabric.pcap"))?.len();
    ensure!(recorded > 24, "the ping is not in the capture");
    fs::remove_dir_all(place)?;
    Ok(())
}

fn the_outside_resolves_its_one_name(lab: &Lab) -> Result<()> {
    let server = lab.name_server("www.example", Ipv4Addr::new(198, 51, 100, 7))?;
    let ask = "import socket,struct,sys
s=socket.socket(socket.AF_INET,socket.SOCK_DGRAM); s.settimeout(2)
s.sendto(b'\\x12\\x34\\x01\\0\\0\\x01\\0\\0\\0\\0\\0\\0\\x03www\\x07example\\0\\0\\x01\\0\\x01',('192.0.2.254',53))
print(socket.inet_ntoa(s.recv(512)[-4:]))";
    let answer = lab.host(1).exec(&["python3", "-c", ask])?;
    ensure!(answer.trim() == "198.51.100.7", "{answer}");
    ensure!(server.asked() == 1, "{server:?}");
    Ok(())
}

/// Sends one ping with a one-second timeout.
fn ping(from: &Namespace, to: &str) -> Result<()> {
    from.exec(&["ping", "-n", "-c", "1", "-W", "1", to]).map(drop)
}

/// Fills a lab with what tests leave: a process on a host, one in a hidden namespace mounted below
/// a run dir, and one that has left the lab's namespaces altogether. Returns their pids.
fn populate(lab: &Lab) -> Result<Vec<u32>> {
    let host = lab.host(1);
    let hidden = host.run_dir().join("netns/net-1");
    fs::create_dir_all(host.run_dir().join("netns"))?;
    fs::write(&hidden, "")?;
    host.exec(&[
        "unshare",
        "--net",
        "mount",
        "--bind",
        "/proc/self/ns/net",
        hidden.to_str().context("a UTF-8 path")?,
    ])?;
    ensure!(host.hidden_namespaces().len() == 1, "the hidden namespace is not found");

    let mut on_host = host.command("sleep");
    on_host.arg("600");
    let mut in_hidden = Namespace::at(&hidden).command("sleep");
    in_hidden.arg("600");
    let mut far_away = host.command("unshare");
    far_away.args(["--net", "sleep", "600"]);
    let mut pids = Vec::new();
    for mut command in [on_host, in_hidden, far_away] {
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).spawn()?;
        pids.push(child.id());
        // Reap the child when it is killed, as init would.
        thread::spawn(move || {
            let mut child = child;
            child.wait()
        });
    }
    for pid in &pids {
        eventually("the process sleeps", Duration::from_secs(5), || {
            let command = fs::read_to_string(format!("/proc/{pid}/cmdline"))?;
            ensure!(command.starts_with("sleep"), "it is still {command}");
            Ok(())
        })?;
    }
    Ok(pids)
}

fn is_gone(owner: &Owner, pids: &[u32]) -> Result<()> {
    ensure!(!owner.directory().exists(), "{} is left", owner.directory().display());
    for entry in fs::read_dir("/run/netns")?.flatten() {
        ensure!(
            !entry.file_name().to_string_lossy().starts_with(&format!("{owner}-")),
            "{:?} is left",
            entry.path()
        );
    }
    let mounts = fs::read_to_string("/proc/self/mountinfo")?;
    ensure!(!mounts.contains(&owner.to_string()), "a mount is left: {mounts}");
    for pid in pids {
        eventually("the process is gone", Duration::from_secs(5), || {
            ensure!(!Path::new(&format!("/proc/{pid}")).exists(), "process {pid} is left");
            Ok(())
        })?;
    }
    Ok(())
}

/// Simulates a run that will be killed: builds a lab, reports that, and blocks forever.
fn abandon() -> ExitCode {
    let build = || -> Result<Lab> {
        let lab = Lab::new(1)?;
        let pids: Vec<String> = populate(&lab)?.iter().map(u32::to_string).collect();
        println!("{}\n{}", lab.owner(), pids.join(" "));
        std::io::stdout().flush()?;
        Ok(lab)
    };
    match build() {
        Ok(_lab) => loop {
            thread::park();
        },
        Err(error) => eprintln!("{error:#}"),
    }
    ExitCode::FAILURE
}

/// Set for the process that plays the killed run.
const ABANDON: &str = "OVT_LAB_ABANDON";
