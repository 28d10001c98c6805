//! The first steps: from `overlayd init` to `curl http://web` across hosts.

use std::fs;
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Host, Lab, Scenario, eventually};
use rustix::process::Signal;

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new("story::three_hosts_as_typed", 3, three_hosts_as_typed),
        Scenario::new("story::machines_built_by_a_script", 3, machines_built_by_a_script)
            .full_tier(),
        Scenario::new("story::completions_need_no_agent", 1, completions_need_no_agent),
    ]
}

fn three_hosts_as_typed(lab: &Lab) -> Result<()> {
    let (h1, h2, h3) = (lab.host(1), lab.host(2), lab.host(3));
    let _dns = lab.name_server("www.example", Ipv4Addr::new(198, 51, 100, 7))?;
    for host in lab.hosts() {
        host.start_agent(&[])?;
        ensure!(host.json(&["status"])?["phase"] == "unjoined", "a fresh agent is in a cluster");
    }

    // overlayd init
    let done = h1.overlayd(&["init"])?;
    let said = format!("{}{}", done.stdout, done.stderr);
    done.ok()?;
    recovery_key_is_kept(h1, &said)?;
    let joins: Vec<Vec<&str>> = said.lines().filter_map(typed_join).collect();
    ensure!(
        joins.len() >= 2,
        "init prints a join command for managers and one for workers: {said}"
    );

    // overlayd join 192.0.2.1 --token OVL1-…
    h2.overlayd(&joins[0])?.ok()?;

    // overlayd join 192.0.2.1, and overlayd node approve 7Q4KX2
    let mut waiting = h3.spawn(&["join", &h1.address()])?;
    let code = waiting.until("the code to approve", Duration::from_secs(10), typed_code)?;
    h1.overlayd(&["node", "approve", &code])?.ok()?;
    waiting.wait(Duration::from_secs(10))?.ok()?;

    // overlayd node ls
    lab.all_alive()?;
    for host in lab.hosts() {
        for (name, role) in [("h1", "manager"), ("h2", "manager"), ("h3", "worker")] {
            let nodes = host.list(&["node", "ls"])?;
            let node = nodes.iter().find(|node| node["name"] == name).context("not listed")?;
            ensure!(node["role"] == role, "{} is no {role}: {node}", name);
            let address = node["address"].as_str().unwrap_or_default();
            ensure!(address.starts_with(&format!("192.0.2.{}", &name[1..])), "{node}");
        }
        let table = host.overlayd(&["node", "ls"])?.ok()?;
        let own = format!("{} *", host.name());
        ensure!(
            table.starts_with("NAME") && table.contains("LAST CONTACT") && table.contains(&own),
            "{table}"
        );
    }

    // overlayd network create app, on a worker
    h3.overlayd(&["network", "create", "app"])?.ok()?;
    for host in lab.hosts() {
        eventually(&format!("{} knows the network", host.name()), Duration::from_secs(5), || {
            let table = host.overlayd(&["network", "ls"])?.ok()?;
            ensure!(table.lines().any(|line| line.starts_with("app ")), "{table}");
            Ok(())
        })?;
    }

    // overlayd run --network app --name web -- python3 -m http.server 80
    let web = h3.run("app", "web", &["python3", "-m", "http.server", "80"])?;

    // overlayd run --network app -- curl -s http://web/
    let page = eventually("host 1 reads the page of host 3", Duration::from_secs(15), || {
        h1.overlayd(&["run", "--network", "app", "--", "curl", "-s", "http://web/"])?.ok()
    })?;
    ensure!(page == "hello from h3\n", "{page}");

    what_stands_is_shown(lab)?;

    // The DNS record is removed when the command exits.
    let done = web.into_job().stop(Signal::INT, Duration::from_secs(10))?;
    ensure!(done.code != 125, "overlayd failed: {done}");
    eventually("the name is gone on host 1", Duration::from_secs(10), || {
        let asked = h1.overlayd(&["run", "--network", "app", "--", "getent", "hosts", "web"])?;
        ensure!(asked.code == 2, "{asked}");
        Ok(())
    })?;
    for host in lab.hosts() {
        eventually(&format!("{} lists no endpoint", host.name()), Duration::from_secs(5), || {
            let left = host.overlayd(&["endpoint", "ls", "-q"])?.ok()?;
            ensure!(left.trim().is_empty(), "{left}");
            Ok(())
        })?;
    }
    Ok(())
}

/// `network ls`, `network inspect`, `endpoint ls` and `status`, while `web` runs on host 3.
fn what_stands_is_shown(lab: &Lab) -> Result<()> {
    let h1 = lab.host(1);
    let detail = h1.json(&["network", "inspect", "app"])?;
    let subnets: Vec<&str> =
        detail["subnets"].as_array().into_iter().flatten().filter_map(|net| net.as_str()).collect();
    ensure!(subnets.len() == 2, "dual stack is the default: {detail}");
    ensure!(subnets.iter().any(|net| net.starts_with("10.") && net.ends_with("/20")), "{detail}");
    ensure!(subnets.iter().any(|net| net.starts_with("fd") && net.ends_with("/64")), "{detail}");
    ensure!(detail["requested_by"] == "h3" && detail["encrypted"] == false, "{detail}");
    let web = detail["attached"]
        .as_array()
        .into_iter()
        .flatten()
        .find(|one| one["name"] == "web")
        .context("web is not shown")?;
    ensure!(
        web["node"] == "h3" && web["ips"].as_array().is_some_and(|ips| ips.len() == 2),
        "{web}"
    );

    let table = h1.overlayd(&["endpoint", "ls"])?.ok()?;
    ensure!(table.starts_with("NETWORK") && table.contains("web"), "{table}");

    lab.converged()?;
    for host in lab.hosts() {
        let status = host.json(&["status"])?;
        ensure!(status["phase"] == "joined" && status["members"]["alive"] == 3, "{status}");
        ensure!(status["data_plane"]["in_sync"] == true, "{status}");
        ensure!(status["problems"].as_array().is_some_and(Vec::is_empty), "{status}");
        host.overlayd(&["status"])?.prints(&[host.name(), "3"])?;
    }
    Ok(())
}

fn machines_built_by_a_script(lab: &Lab) -> Result<()> {
    let (h1, h2, h3) = (lab.host(1), lab.host(2), lab.host(3));
    h1.start_agent(&["--init-if-alone"])?;
    h1.expect_phase("joined", Duration::from_secs(10))?;
    let cluster = h1.json(&["status"])?["cluster"]["id"].clone();
    let keys = fs::read_dir(h1.data_dir())?
        .flatten()
        .filter(|entry| entry.file_name().to_string_lossy().contains("recovery"));
    ensure!(keys.count() == 1, "the recovery key is not in the data dir");

    let token = h1.overlayd(&["token", "create", "--role", "manager", "-q"])?.ok()?;
    let peers = format!("{},{}", h1.address(), h2.address());
    for host in [h2, h3] {
        let file = host.home().join("token");
        fs::write(&file, &token)?;
        // Both hosts get the same peer list, so host 2's list includes its own address.
        host.start_agent(&["--join", &peers, "--token-file", &file.to_string_lossy()])?;
        eventually(&format!("{} has joined", host.name()), Duration::from_secs(20), || {
            let status = host.json(&["status"])?;
            ensure!(status["phase"] == "joined" && status["cluster"]["id"] == cluster, "{status}");
            Ok(())
        })?;
    }
    lab.all_alive()?;

    // Restarting with the same flags, as on every boot, works although the token is used up.
    for host in lab.hosts() {
        host.stop_agent()?;
    }
    h1.start_agent(&["--init-if-alone"])?;
    for host in [h2, h3] {
        host.start_agent(&[
            "--join",
            &peers,
            "--token-file",
            &host.home().join("token").to_string_lossy(),
        ])?;
    }
    lab.all_alive()?;
    for host in lab.hosts() {
        ensure!(
            host.json(&["status"])?["cluster"]["id"] == cluster,
            "{} is in another cluster",
            host.name()
        );
        ensure!(
            host.list(&["node", "ls"])?.len() == 3,
            "{} knows more or fewer than three nodes",
            host.name()
        );
    }
    Ok(())
}

fn completions_need_no_agent(lab: &Lab) -> Result<()> {
    let script = lab.host(1).home().join("completions.bash");
    fs::write(&script, lab.host(1).overlayd(&["completions", "bash"])?.ok()?)?;
    // Check that bash can load the script and complete with it.
    let file = script.to_string_lossy();
    let ask = format!(
        "source {file} && COMP_WORDS=(overlayd net) COMP_CWORD=1 && _overlayd overlayd net overlayd && echo ${{COMPREPLY[0]}}"
    );
    let first = lab.host(1).exec(&["bash", "-c", &ask])?;
    ensure!(first.trim() == "network", "{first}");
    Ok(())
}

/// Checks that the recovery key is in the owner-only file that `init` names.
fn recovery_key_is_kept(host: &Host, said: &str) -> Result<()> {
    let mut files = fs::read_dir(host.home())?
        .flatten()
        .filter(|entry| entry.file_name().to_string_lossy().starts_with("overlayd-recovery-"));
    let file = files.next().context("init wrote no recovery key")?;
    ensure!(
        said.contains(&*file.path().to_string_lossy()),
        "init does not say where the recovery key is: {said}"
    );
    ensure!(
        file.metadata()?.permissions().mode() & 0o777 == 0o600,
        "others may read the recovery key"
    );
    Ok(())
}

/// The arguments of a line that says `overlayd join …`.
fn typed_join(line: &str) -> Option<Vec<&str>> {
    let at = line.find("overlayd join ")?;
    Some(line[at..].split_whitespace().skip(1).collect())
}

/// Extracts the code after `node approve` from a joining node's output.
pub(crate) fn typed_code(text: &str) -> Option<String> {
    let (_, rest) = text.split_once("node approve ")?;
    let code: String = rest.chars().take_while(char::is_ascii_alphanumeric).collect();
    (code.len() == 6).then_some(code)
}
