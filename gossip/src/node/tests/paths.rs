//! The address that the data plane sends to, with NAT, a VPN or a hub.

use std::net::IpAddr;
use std::time::Duration;

use super::cluster::{Cluster, Host, address, vpn_address};
use super::verified;
use crate::body::{Body as _, Role};
use crate::level::{ClusterLevel, Level};
use crate::node::{Target, Write};
use crate::settings::{HubSetting, Settings};

const SECOND: Duration = Duration::from_secs(1);

fn behind_nat(cluster: &mut Cluster) -> usize {
    let mapping = ([203, 0, 113, cluster.hosts.len() as u8], 40_000).into();
    cluster.join(0, Role::Worker, |uplink| uplink.nat = Some(mapping))
}

fn set_hub(cluster: &mut Cluster, hub: Option<usize>) {
    let hub = hub.map(|index| HubSetting { node: cluster.id(index), port: HubSetting::PORT });
    let level = ClusterLevel { level: Level::CURRENT };
    cluster.hosts[0].node.write(Write::Drafts(vec![level.draft()]));
    cluster.run(SECOND);
    let Host { node, .. } = &mut cluster.hosts[0];
    let revision = node.state().settings.revision + 1;
    node.write(Write::Drafts(vec![Settings { revision, hub, ..Settings::default() }.draft()]));
}

fn relay(cluster: &Cluster, index: usize) -> Option<IpAddr> {
    Some(cluster.relay_address(index).expect("a relay address").ip())
}

fn direct(index: usize) -> Option<IpAddr> {
    Some(address(index).ip())
}

fn report_lost_tunnel(cluster: &mut Cluster, from: usize, to: usize) {
    let peer = cluster.id(to);
    let Host { node, env, .. } = &mut cluster.hosts[from];
    node.connect(env, Target::OtherAddresses(peer));
}

/// Runs the cluster, and checks `holds` every 20 ms.
fn always(cluster: &mut Cluster, seconds: u32, holds: impl Fn(&Cluster) -> bool) {
    for step in 0..seconds * 50 {
        assert!(holds(cluster), "after {} ms", step * 20);
        cluster.run(SECOND / 50);
    }
}

#[test]
fn a_host_behind_nat_sends_only_through_its_vpn() {
    let mut cluster = Cluster::with_roles(&[]);
    let public = cluster.join(0, Role::Worker, |uplink| uplink.others = vec![vpn_address(1)]);
    let home = cluster.join(0, Role::Worker, |uplink| {
        uplink.others = vec![vpn_address(2)];
        uplink.nat = Some(([203, 0, 113, 9], 40_000).into());
    });
    always(&mut cluster, 40, |cluster| {
        verified(cluster, home, public) != direct(public) && verified(cluster, home, 0).is_none()
    });
    assert_eq!(verified(&cluster, home, public), Some(vpn_address(public).ip()));
    assert_eq!(verified(&cluster, public, home), Some(vpn_address(home).ip()));
    let outside_the_vpn = &cluster.hosts[home].node.replica().members().0[&cluster.id(0)];
    assert_eq!(outside_the_vpn.direct, direct(0), "WireGuard still has an endpoint");

    // A long outage of the VPN does not delay the return to it.
    cluster.hosts[public].uplink.others.clear();
    report_lost_tunnel(&mut cluster, home, public);
    always(&mut cluster, 180, |cluster| verified(cluster, home, public) != direct(public));
    cluster.hosts[public].uplink.others.push(vpn_address(public));
    cluster.run(30 * SECOND);
    assert_eq!(verified(&cluster, home, public), Some(vpn_address(public).ip()));
}

#[test]
fn a_hub_relays_only_for_pairs_without_a_direct_path() {
    let mut cluster = Cluster::with_roles(&[Role::Worker, Role::Worker]);
    let [home, office] = [behind_nat(&mut cluster), behind_nat(&mut cluster)];
    cluster.run(5 * SECOND);
    let public_hosts_are_direct = |cluster: &Cluster| {
        [(0, 1), (1, 0), (1, 2), (2, 1)].iter().all(|&(a, b)| verified(cluster, a, b) == direct(b))
    };
    set_hub(&mut cluster, Some(0));
    always(&mut cluster, 3, public_hosts_are_direct);
    always(&mut cluster, 40, |cluster| {
        let is_relayed = |a, b| verified(cluster, a, b) == relay(cluster, b);
        let pairs = [(home, office), (home, 0), (home, 1), (office, 2)];
        pairs.iter().all(|&(a, b)| is_relayed(a, b) && is_relayed(b, a))
            && public_hosts_are_direct(cluster)
    });

    set_hub(&mut cluster, None);
    always(&mut cluster, 5, public_hosts_are_direct);
    assert_eq!([verified(&cluster, home, office), verified(&cluster, 1, home)], [None; 2]);
    assert_eq!(verified(&cluster, home, 1), direct(1));
}

#[test]
fn a_pair_whose_direct_path_responds_keeps_it() {
    let mut cluster = Cluster::with_roles(&[Role::Worker, Role::Worker]);
    set_hub(&mut cluster, Some(0));
    cluster.run(15 * SECOND);
    report_lost_tunnel(&mut cluster, 1, 2);
    always(&mut cluster, 3, |cluster| verified(cluster, 1, 2) == direct(2));
}

#[test]
fn the_hub_uses_its_link_if_a_member_loses_its_address() {
    let mut cluster = Cluster::with_roles(&[Role::Worker]);
    set_hub(&mut cluster, Some(0));
    cluster.run(15 * SECOND);
    cluster.broken_paths.insert([0, 1]);
    report_lost_tunnel(&mut cluster, 0, 1);
    cluster.run(SECOND / 2);
    always(&mut cluster, 3, |cluster| verified(cluster, 0, 1) == relay(cluster, 1));
    cluster.broken_paths.clear();
    cluster.run(60 * SECOND);
    assert_eq!(verified(&cluster, 0, 1), direct(1));
}

#[test]
fn both_sides_leave_a_broken_path_and_return_to_it() {
    for broken in [&[[1, 2], [2, 1]][..], &[[1, 2]]] {
        let mut cluster = Cluster::with_roles(&[Role::Worker, Role::Worker]);
        set_hub(&mut cluster, Some(0));
        cluster.run(15 * SECOND);
        cluster.broken_paths.extend(broken);
        report_lost_tunnel(&mut cluster, 1, 2);
        cluster.run(SECOND);
        always(&mut cluster, 8, |cluster| {
            verified(cluster, 1, 2) == relay(cluster, 2)
                && (broken.len() == 1 || verified(cluster, 2, 1) == relay(cluster, 1))
        });
        cluster.broken_paths.clear();
        cluster.run(30 * SECOND);
        assert_eq!([verified(&cluster, 1, 2), verified(&cluster, 2, 1)], [direct(2), direct(1)]);
    }
}
