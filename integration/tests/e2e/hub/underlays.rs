//! The hub on an IPv6 underlay, and on a host with a firewall.

use anyhow::{Result, ensure};
use integration::Lab;

use super::sites::Site;
use super::{
    Endpoints, expect_healthy, expect_published, expect_relayed, form_cluster_behind_nat, set_hub,
};
use crate::firewalls::{Firewalld, Machine};

pub(super) fn ipv6(lab: &Lab) -> Result<()> {
    let h1 = lab.host(1);
    for host in lab.hosts() {
        host.configure("advertise", Some(&host.address_v6()))?;
    }
    lab.form_cluster_of(1)?;
    set_hub(lab, "h1")?;
    lab.cut(&[2], &[3])?;
    for host in &lab.hosts()[1..] {
        host.start_agent(&[])?;
        let token = h1.overlayd(&["token", "create", "-q"])?.ok()?;
        host.overlayd(&["join", &h1.address_v6(), "--token", token.trim()])?.ok()?;
    }
    let _endpoints = expect_traffic(lab)?;
    expect_relayed(lab.host(2), &["h3"])
}

/// Every host has the rules of Oracle's images with overlayd's ports opened, and Docker's chain.
pub(super) fn oracle_cloud(lab: &Lab) -> Result<()> {
    for host in lab.hosts() {
        host.namespace().sh("iptables -A INPUT -m state --state RELATED,ESTABLISHED -j ACCEPT
            iptables -A INPUT -p icmp -j ACCEPT; iptables -A INPUT -i lo -j ACCEPT
            iptables -A INPUT -p udp -m multiport --dports 7947:7949,7951 -j ACCEPT
            iptables -A INPUT -j REJECT
            iptables -N DOCKER-USER; iptables -A FORWARD -j DOCKER-USER
            iptables -A FORWARD -j REJECT
            iptables -N InstanceServices
            iptables -A OUTPUT -d 169.254.0.0/16 -j InstanceServices
            iptables -A InstanceServices -d 169.254.0.0/16 -p tcp -j REJECT --reject-with tcp-reset
            iptables -A InstanceServices -d 169.254.0.0/16 -p udp -j REJECT")?;
    }
    let _sites = form_cluster_behind_nat(lab)?;
    drop(expect_traffic(lab)?);

    let host = lab.host(2);
    host.stop_agent()?;
    host.overlayd(&["teardown"])?.ok()?;
    let rules = host.exec(&["iptables", "-S", "OUTPUT"])?;
    ensure!(rules.contains("InstanceServices") && !rules.contains("overlayd"), "{rules}");
    Ok(())
}

pub(super) fn ufw(lab: &Lab) -> Result<()> {
    let hub = lab.host(1);
    let machine = Machine::with_ufw(hub)?;
    machine.run(hub, "ufw", &["allow", "7947:7949,7951/udp"])?;
    machine.run(hub, "ufw", &["--force", "enable"])?;
    relay_behind(lab, &machine)
}

pub(super) fn firewalld(lab: &Lab) -> Result<()> {
    let hub = lab.host(1);
    let firewalld = Firewalld::start(hub)?;
    let ports = ["--add-port=7947-7949/udp", "--add-port=7951/udp"];
    firewalld.machine().run(hub, "firewall-cmd", &ports)?;
    relay_behind(lab, firewalld.machine())
}

fn relay_behind(lab: &Lab, machine: &Machine) -> Result<()> {
    let _sites = [Site::new(lab, &[2])?, Site::new(lab, &[3])?];
    let hub = lab.host(1);
    let _agent = machine.agent(hub)?;
    hub.overlayd(&["init"])?.ok()?;
    set_hub(lab, "h1")?;
    for host in &lab.hosts()[1..] {
        host.start_agent(&[])?;
        host.join(hub)?;
    }
    expect_traffic(lab).map(drop)
}

fn expect_traffic(lab: &Lab) -> Result<Endpoints> {
    lab.all_alive()?;
    let endpoints = Endpoints::start(lab)?;
    endpoints.expect_all_pairs("after the joins")?;
    endpoints.every_size_passes(lab)?;
    expect_published(lab)?;
    expect_healthy(lab)?;
    Ok(endpoints)
}
