//! A backend's interface is deleted, moved to another namespace or set down.

use std::time::Duration;

use anyhow::{Result, ensure};
use integration::{Engine, Feature, Lab, Sandbox, Scenario, eventually};

use crate::discovery::has_running;
use crate::names::SERVER;

pub(crate) fn scenarios() -> Vec<Scenario> {
    let needs = [Feature::SERVICES, &[Feature::Docker]].concat();
    vec![
        Scenario::new(
            "lost_interface::a_docker_container_is_withdrawn_until_it_is_back",
            2,
            docker,
        )
        .full_tier()
        .needs(&needs),
        Scenario::new("lost_interface::a_managed_interface_is_restored_or_withdrawn", 2, managed)
            .needs(Feature::SERVICES),
    ]
}

const SOON: Duration = Duration::from_secs(30);
const REASON: &str = "its network interface is missing or down";
/// Without a health check, only the interface can make a backend ineligible.
const STACK: &str = "\
name: shop
services:
  web: {networks: [app], healthcheck: {disable: true}}
networks:
  app: {name: app, enable_ipv6: true, x-overlayd: {discovery: true}}
";

/// The backend `good` and a client, both on host 2. The backend under test is `web1` on host 1.
struct Site<'a> {
    lab: &'a Lab,
    client: Sandbox,
    _good: Sandbox,
}

impl<'a> Site<'a> {
    fn start(lab: &'a Lab) -> Result<Self> {
        lab.form_cluster()?;
        let h2 = lab.host(2);
        h2.apply(STACK)?;
        let good = h2.run_with("app", "good", &["--service", "shop_web"], SERVER)?;
        lab.converged()?;
        Ok(Self { lab, client: h2.run("app", "client", &["sleep", "600"])?, _good: good })
    }

    fn is_serving(&self) -> Result<()> {
        let h2 = self.lab.host(2);
        eventually("web1 serves", SOON, || {
            self.client.ping(&self.client.resolve("web1", 6)?[0])?;
            let page = self.client.curl("http://web/")?;
            ensure!(page.contains("h1"), "{page}");
            Ok(())
        })?;
        has_running(h2, &h2.discovery_socket("app"), &["client", "good", "web1"])?;
        h2.expect_problem("endpoint_failed", false)
    }

    fn is_withdrawn(&self) -> Result<()> {
        let h2 = self.lab.host(2);
        h2.expect_problem("endpoint_failed", true)?;
        self.lab.converged()?;
        for host in self.lab.hosts() {
            for command in [&["status", "--local"][..], &["service", "ps", "shop_web"]] {
                let shown = host.overlayd(command)?.stdout;
                ensure!(shown.contains(REASON), "{shown}");
            }
        }
        let pages = "for n in $(seq 16); do curl -4 -fsS -m 10 http://web/ || exit; done";
        self.client.exec(&["sh", "-c", pages])?;
        eventually("DNS omits web1", SOON, || {
            ensure!(self.client.resolve("web1", 4).is_err(), "it resolves");
            Ok(())
        })?;
        has_running(h2, &h2.discovery_socket("app"), &["client", "good"])
    }
}

fn docker(lab: &Lab) -> Result<()> {
    let h1 = lab.host(1);
    let engine = Engine::start(h1)?;
    let site = Site::start(lab)?;
    engine.has_network("app")?;
    let docker = |line: &str| engine.docker(&line.split(' ').collect::<Vec<_>>());
    let netns = || engine.namespace("web1");
    docker("run -d --name web1 --network app -l overlayd.service=shop_web image httpd -f -h /www")?;
    for ordinary in ["restart -t 0 web1", "network disconnect app web1", "network connect app web1"]
    {
        docker(ordinary)?;
    }
    site.is_serving()?;
    let log = h1.agent_log()?;
    ensure!(!log.contains("Unhealthy"), "an ordinary change was reported: {log}");

    // Docker gives the interface a new name when it connects a container again.
    let links = netns()?.exec(&["ip", "-br", "link", "show", "type", "veth"])?;
    netns()?.ip(&["link", "del", links.split('@').next().unwrap_or_default()])?;
    site.is_withdrawn()?;
    docker("restart -t 0 web1")?;
    site.is_serving()?;

    eventually("the interface keeps its addresses", SOON, || {
        netns()?.exec(&["grep", "1", "/proc/sys/net/ipv6/conf/eth0/keep_addr_on_down"])
    })?;
    netns()?.ip(&["link", "set", "eth0", "down"])?;
    site.is_withdrawn()?;
    h1.kill_agent()?;
    h1.start_agent(&[])?;
    lab.converged()?;
    let web = h1.json(&["endpoint", "inspect", "web1"])?;
    ensure!(web["state"] == "failed" && web["detail"] == REASON, "{web}");
    netns()?.ip(&["link", "set", "eth0", "up"])?;
    site.is_serving()?;

    let elsewhere = lab.namespace("elsewhere")?;
    netns()?.ip(&["link", "set", "eth0", "netns", &elsewhere.path().to_string_lossy()])?;
    site.is_withdrawn()?;
    docker("rm --force web1")?;
    h1.expect_problem("endpoint_failed", false)
}

/// `run`, `attach`, CNI and Podman all have the reconciler manage the interface.
fn managed(lab: &Lab) -> Result<()> {
    let (h1, site) = (lab.host(1), Site::start(lab)?);
    let web = h1.run_with("app", "web1", &["--service", "shop_web"], SERVER)?;
    site.is_serving()?;
    let elsewhere = lab.namespace("elsewhere")?;
    web.exec(&["ip", "link", "set", "eth0", "netns", &elsewhere.path().to_string_lossy()])?;
    site.is_serving()?;

    // Another interface takes the name, so the reconciler cannot restore this one.
    let replace = "ip link del eth0; ip link add eth0 type bridge";
    h1.with_agent_paused(|| web.exec(&["sh", "-ec", replace]))?;
    site.is_withdrawn()?;
    web.exec(&["ip", "link", "del", "eth0"])?;
    site.is_serving()
}
