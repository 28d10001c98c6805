//! Tunnels that only a host behind NAT can open recover from a new keeper on the public host, and
//! from a clock that is set back. Host 1 is public.

use std::fs;

use anyhow::{Result, ensure};
use integration::{Feature, Lab, Sandbox, eventually, eventually_contains};

use super::sites::Site;
use super::{Endpoints, TIMEOUT, form_cluster_behind_nat, set_hub};

pub(super) const CLOCK_WITH_KERNEL: &str = "hub::clock_is_set_back_with_a_kernel_peer";

pub(super) fn new_keeper_on_the_hub(lab: &Lab) -> Result<()> {
    lab.host(1).configure("wireguard", Some("userspace"))?;
    let sites = form_cluster_behind_nat(lab)?;
    let endpoints = Endpoints::start(lab)?;
    endpoints.expect_all_pairs("at first")?;
    replace_keeper_twice(lab, &sites, "hub-endpoints", |when| endpoints.expect_all_pairs(when))
}

pub(super) fn new_keeper_without_a_hub(lab: &Lab) -> Result<()> {
    lab.host(1).configure("wireguard", Some("userspace"))?;
    let sites = [Site::new(lab, &[2])?];
    lab.form_cluster()?;
    let pair = Pair::start(lab, &["--encrypted"])?;
    replace_keeper_twice(lab, &sites, "tunnel-endpoints", |when| pair.expect_traffic(when))
}

/// The sites drop their hosts' initiations, so traffic resumes only if the new keeper initiates.
fn replace_keeper_twice(
    lab: &Lab,
    sites: &[Site],
    file: &str,
    expect_traffic: impl Fn(&str) -> Result<()>,
) -> Result<()> {
    let public = lab.host(1);
    for (site, host) in sites.iter().zip(&lab.hosts()[1..]) {
        let address = format!("{}:", host.address());
        eventually_contains("the keeper has saved the NAT mapping", TIMEOUT, &address, || {
            Ok(fs::read_to_string(public.run_dir().join(file))?)
        })?;
        site.drop_wireguard_initiations()?;
    }
    public.kill_keeper()?;
    expect_traffic("with a new keeper")?;

    public.kill_agent()?;
    public.kill_keeper()?;
    public.start_agent(&[])?;
    expect_traffic("with a new agent and keeper")
}

pub(super) fn clock_with_a_hub(lab: &Lab) -> Result<()> {
    let site = form_cluster_with_fake_clock(lab)?;
    set_hub(lab, "h1")?;
    set_clock_back_twice(lab, &site, &Pair::start(lab, &[])?)?;

    // The new key of the link outlasts a restart, which needs no help from the hub's agent.
    let (hub, member) = (lab.host(1), lab.host(2));
    hub.kill_agent()?;
    member.kill_agent()?;
    member.kill_keeper()?;
    member.start_agent(&[])?;
    let address = super::relay_address(member, "h1")?;
    eventually("the link works without the hub's agent", TIMEOUT, || {
        member.exec(&["ping", "-n", "-c", "1", "-W", "2", &address]).map(drop)
    })?;
    hub.start_agent(&[])?;
    lab.all_alive()
}

pub(super) fn clock_without_a_hub(lab: &Lab) -> Result<()> {
    let site = form_cluster_with_fake_clock(lab)?;
    set_clock_back_twice(lab, &site, &Pair::start(lab, &["--encrypted"])?)
}

/// The kernel checks the timestamps of both the link and the tunnel.
pub(super) fn clock_with_a_kernel_peer(lab: &Lab) -> Result<()> {
    let site = form_cluster_with_fake_clock(lab)?;
    set_hub(lab, "h1")?;
    let pair = Pair::start(lab, &["--encrypted"])?;
    let link = lab.host(1).namespace().ip(&["-d", "link", "show", "ov-hub"])?;
    ensure!(link.contains("wireguard"), "{link}");
    set_clock_back_twice(lab, &site, &pair)
}

pub(super) fn clock_with_the_kernel_of_a_guest(lab: &Lab) -> Result<()> {
    lab.in_a_guest(&[(CLOCK_WITH_KERNEL, Feature::Wireguard)])
}

/// Host 2 is behind NAT. It uses userspace WireGuard, because the kernel's clock cannot be faked.
fn form_cluster_with_fake_clock(lab: &Lab) -> Result<Site> {
    let site = Site::new(lab, &[2])?;
    lab.host(2).configure("wireguard", Some("userspace"))?;
    lab.host(2).set_clock(0)?;
    lab.form_cluster()?;
    Ok(site)
}

/// The site gets another public address each time, so host 1 cannot initiate.
fn set_clock_back_twice(lab: &Lab, site: &Site, pair: &Pair) -> Result<()> {
    let host = lab.host(2);
    host.kill_agent()?;
    host.kill_keeper()?;
    host.set_clock(-1)?;
    site.renumber(lab, "192.0.2.102")?;
    host.start_agent(&[])?;
    pair.expect_traffic("after a restart with an earlier clock")?;

    host.with_agent_paused(|| {
        host.kill_keeper()?;
        host.set_clock(-2)?;
        site.renumber(lab, "192.0.2.103")
    })?;
    pair.expect_traffic("after a step under a running agent")
}

/// An endpoint on each of hosts 1 and 2.
struct Pair([Sandbox; 2]);

impl Pair {
    fn start(lab: &Lab, network_flags: &[&str]) -> Result<Self> {
        lab.host(1).overlayd(&[&["network", "create", "app"], network_flags].concat())?.ok()?;
        lab.converged()?;
        let idle = ["sleep", "3600"];
        let public = lab.host(1).run("app", "public", &idle)?;
        let home = lab.host(2).run("app", "home", &idle)?;
        let pair = Self([public, home]);
        pair.expect_traffic("at first")?;
        Ok(pair)
    }

    fn expect_traffic(&self, when: &str) -> Result<()> {
        let [public, home] = &self.0;
        eventually(&format!("the hosts reach each other {when}"), TIMEOUT, || {
            home.exec(&["ping", "-n", "-c", "1", "-W", "2", public.v4()]).map(drop)
        })
    }
}
