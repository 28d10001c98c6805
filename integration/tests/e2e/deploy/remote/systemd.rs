//! `node add` and `node upgrade` on machines with systemd and dpkg.

mod failed_upgrades;

use std::fs;
use std::net::SocketAddr;

use anyhow::{Result, ensure};
use integration::{Feature, HttpLoad, Job, Lab, Laptop, Release, Scenario, eventually};
use serde_json::Value;

use super::{full, up, write_stack};
use crate::machine::{Machine, TIMEOUT, boot_all, package, share, share_binary, shared};

pub(super) fn scenarios() -> Vec<Scenario> {
    let needs = [Feature::OVERLAY, &[Feature::Docker, Feature::Ssh, Feature::Systemd]].concat();
    vec![
        full("systemd::node_add_installs_and_joins_units", 2, add).needs(&needs),
        full("systemd::a_purge_hands_the_releases_over", 2, purge).needs(&needs),
        full("systemd::node_upgrade_loses_no_request", 2, upgrade)
            .needs(&needs)
            .needs_release(Release::Previous),
        full("systemd::node_upgrade_restores_and_repairs_hosts", 2, failed_upgrades::run)
            .needs(&needs)
            .needs_release(Release::Previous),
    ]
}

fn add(lab: &Lab) -> Result<()> {
    let laptop = Laptop::new(lab)?;
    package(lab, "tar", &share_binary(lab)?, &laptop.home().join("dist"))?;
    let machines = boot_all(lab, &laptop)?;
    let [first, second] = [1, 2].map(|number| format!("root@{}", lab.host(number).address()));

    laptop.overlayd(&["node", "add", "--init", "--from", "dist/", &first])?.ok()?;
    laptop.overlayd(&["node", "add", &second])?.ok()?;
    // The units outlive the SSH sessions that installed them.
    laptop.has_no_leftovers()?;
    for machine in &machines {
        runs_this_build(machine, "/usr/bin/overlayd")?;
    }

    let agent = machines[1].pid_of("overlayd")?;
    laptop.overlayd(&["node", "add", &second])?.ok()?;
    ensure!(machines[1].pid_of("overlayd")? == agent, "a second run restarted the agent");

    up(&laptop, STACK)?.ok()?;
    wait_for_mesh(lab)
}

/// Host 1 has the only copy of a release and of a secret, until it is purged.
fn purge(lab: &Lab) -> Result<()> {
    let laptop = Laptop::new(lab)?;
    share_binary(lab)?;
    let machines = boot_all(lab, &laptop)?;
    let (leaving, staying) = (&machines[0], &machines[1]);
    for machine in &machines {
        machine.run(&["/mnt/overlayd", "install", "--prefix", "/usr"])?;
    }
    leaving.run(&["overlayd", "init"])?;
    write_stack(&laptop, STACK)?;
    laptop.sh("overlayd up --save && echo value | overlayd secret create key -")?.ok()?;
    let token = leaving.run(&["overlayd", "token", "create", "-q"])?;
    staying.run(&["overlayd", "join", &lab.host(1).address(), "--token", token.trim()])?;
    let name = staying.run(&["hostname"])?;
    eventually("host 2 is promoted", TIMEOUT, || {
        leaving.run(&["overlayd", "node", "promote", name.trim()])
    })?;
    leaving.run(&["overlayd", "wait", "--converged", "--in-sync"])?;

    let login = r#"mkdir -p /root/.ssh; cd /root/.ssh; echo "$0 $1" >known_hosts
        ssh-keygen -q -t ed25519 -N '' -f id_ed25519; cat id_ed25519.pub"#;
    let host_key = staying.run(&["cat", "/root/host_key.pub"])?;
    let key = leaving.run(&["sh", "-ec", login, &lab.host(2).address(), &host_key])?;
    staying.run(&["sh", "-c", r#"echo "$0" >>/root/authorized_keys"#, &key])?;
    let releases = |machine: &Machine<'_>| {
        let find = "find /var/lib/overlayd-shared -path '*/releases/[!.]*' | wc -l";
        anyhow::Ok(machine.run(&["sh", "-c", find])?.trim().parse::<u32>()?)
    };
    ensure!([releases(leaving)?, releases(staying)?] == [2, 0]);

    let purged =
        leaving.exec(&["env", "PATH=/usr/sbin:/usr/bin", "overlayd", "uninstall", "--purge"])?;
    purged.explains(0, &[": deleted the saved releases of shop"])?;
    ensure!([releases(leaving)?, releases(staying)?] == [0, 2]);
    Ok(())
}

/// The manager has the Debian package, and the worker the tarball's files in `/usr/local`.
fn upgrade(lab: &Lab) -> Result<()> {
    let laptop = Laptop::new(lab)?;
    package(lab, "deb,tar", &share_binary(lab)?, &laptop.home().join("dist"))?;
    let machines = boot_all(lab, &laptop)?;
    let (manager, worker) = (&machines[0], &machines[1]);
    start_previous_cluster(lab, manager, worker)?;
    fs::write(shared(lab).join("shop.yaml"), DEFINITIONS)?;
    manager.run(&["overlayd", "apply", "-p", "shop", "-f", "/mnt/shop.yaml"])?;
    for machine in &machines {
        machine.run(&["sh", "-ec", START_WEB])?;
        machine.run(&["sh", "-c", "echo '# edited' >>/etc/overlayd/config.yaml"])?;
    }
    wait_for_mesh(lab)?;
    let outside = HttpLoad::without_keep_alive(lab.fabric(), &published_ports(lab)?, "web");
    let inside = machines.iter().map(request_from_container).collect::<Result<Vec<_>>>()?;
    outside.has_lost_nothing()?;

    let upgraded = laptop.overlayd(&["node", "upgrade", "--monitor", "3s", "--from", "dist/"])?;
    upgraded.explains(0, &["in cleartext until you run `overlayd cluster raise-level`"])?;

    runs_this_build(manager, "/usr/bin/overlayd")?;
    runs_this_build(worker, "/usr/local/bin/overlayd")?;
    let query = ["dpkg-query", "--show", "--showformat", "${Version} ${Status}", "overlayd"];
    let installed = manager.run(&query)?;
    ensure!(installed == format!("{VERSION} install ok installed"), "{installed}");
    worker.exec(&query)?.fails(1)?;
    // `overlayd install` replaces the man pages too, which a copy of the binary would not.
    worker.run(&["sh", "-c", "zgrep -qF $0 /usr/local/share/man/man1/overlayd.1.gz", VERSION])?;
    for (machine, requests) in machines.iter().zip(inside) {
        machine.run(&["grep", "# edited", "/etc/overlayd/config.yaml"])?;
        let status = machine.run(&["overlayd", "status", "--json"])?;
        let status: Value = serde_json::from_str(&status)?;
        ensure!(status["cluster"]["level"] == Release::Previous.level(), "{status}");
        machine.run(&["/usr/bin/docker", "exec", "web", "sh", "-c", ": >/tmp/stop"])?;
        requests.wait(TIMEOUT)?.ok()?;
    }
    let pages = outside.has_lost_nothing()?;
    ensure!(pages.len() == machines.len(), "{pages:?}");
    Ok(())
}

fn start_previous_cluster(lab: &Lab, manager: &Machine<'_>, worker: &Machine<'_>) -> Result<()> {
    let previous = Release::Previous.binary()?;
    let deb = package(lab, "deb", &previous, &shared(lab))?;
    manager.run(&["dpkg", "--install", &format!("/mnt/{deb}")])?;
    share(lab, &previous, "previous")?;
    worker.run(&["/mnt/previous", "install", "--prefix", "/usr/local"])?;
    manager.run(&["overlayd", "init"])?;
    let token = manager.run(&["overlayd", "token", "create", "-q"])?;
    worker.run(&["overlayd", "join", &lab.host(1).address(), "--token", token.trim()]).map(drop)
}

/// Checks that both units are enabled, and run the binary under test from `path`.
fn runs_this_build(machine: &Machine<'_>, path: &str) -> Result<()> {
    machine.run(&["cmp", "/mnt/overlayd", path])?;
    for unit in ["overlayd", "overlayd-keeper"] {
        machine.run(&["systemctl", "is-enabled", unit])?;
        eventually(&format!("{unit} runs {path}"), TIMEOUT, || {
            let program = format!("/proc/{}/exe", machine.pid_of(unit)?.trim());
            machine.run(&["test", &program, "-ef", path])
        })?;
    }
    Ok(())
}

fn published_ports(lab: &Lab) -> Result<Vec<SocketAddr>> {
    lab.hosts().iter().map(|host| Ok(SocketAddr::new(host.address().parse()?, 8080))).collect()
}

/// Waits until each host's published port serves the pages of all hosts.
fn wait_for_mesh(lab: &Lab) -> Result<()> {
    for port in published_ports(lab)? {
        eventually(&format!("{port} reaches every backend"), TIMEOUT, || {
            let urls = format!("http://{port}/?[1-12]");
            let pages = lab.fabric().exec(&["curl", "-sS", "--fail-early", "-m", "5", &urls])?;
            ensure!(lab.hosts().iter().all(|host| pages.contains(host.name())), "{pages}");
            Ok(())
        })?;
    }
    Ok(())
}

/// Requests the service by name until the container has `/tmp/stop`. The job fails with the first
/// failed lookup or request.
fn request_from_container(machine: &Machine<'_>) -> Result<Job> {
    let script = "until test -e /tmp/stop; do curl -fsS -m 60 web; sleep 0.1; done";
    let mut job = machine.spawn(&["/usr/bin/docker", "exec", "web", "sh", "-ec", script])?;
    job.until("a first page", TIMEOUT, |pages| pages.find("hello"))?;
    Ok(job)
}

const VERSION: &str = env!("CARGO_PKG_VERSION");

const STACK: &str = "
services:
  web:
    <<: *idle
    command: [sh, -c, 'busybox cp /hostname /www/index.html && exec httpd -f -h /www']
    volumes: ['/etc/hostname:/hostname:ro']
    ports: ['8080:80']
    deploy: {mode: global}
";

const DEFINITIONS: &str = "
services:
  web: {ports: ['8080:80']}
networks:
  default: {name: app}
";

const START_WEB: &str = "
until /usr/bin/docker network inspect app >/dev/null 2>&1; do sleep 0.2; done
/usr/bin/docker run --detach --name web --network app --label overlayd.service=shop_web \
    image httpd -f -h /www
";
