use desired::testing::Cluster;

use super::*;

fn slot(replica: &str) -> Holder {
    Holder { project: "shop".into(), service: "db".into(), replica: replica.into() }
}

fn ip(last: u8) -> IpAddr {
    [10, 0, 0, last].into()
}

/// The choice for a slot, while slots 1 and 2 hold the addresses that end in 11 and 12.
fn choose(cluster: &Cluster, replica: &str, previous: &[IpAddr]) -> Choice {
    let network = cluster.state.find_network("app").expect("created");
    let holders = [
        (ip(11), slot("1")),
        (ip(12), slot("2")),
        ("9.0.0.3".parse().expect("an address"), slot("3")),
    ];
    let demand = Demand {
        holder: &slot(replica),
        network,
        subnet: "10.0.0.0/24".parse().expect("a subnet"),
        previous: &previous.iter().copied().collect(),
    };
    demand.choose(&cluster.state, cluster.node(0), &PersistentState::default(), &holders.into())
}

#[test]
fn replica_gets_its_own_reservation_and_never_that_of_another() {
    let mut cluster = Cluster::new(1);
    cluster.network(0, "app", "10.0.0.0/24");
    assert_eq!(choose(&cluster, "2", &[]), Choice::Keep(ip(12)));
    assert_eq!(choose(&cluster, "2", &[ip(11)]), Choice::Keep(ip(12)));
    assert_eq!(choose(&cluster, "3", &[ip(11)]), Choice::Allocate);
}

#[test]
fn address_that_may_be_taken_goes_through_the_allocator() {
    let mut cluster = Cluster::new(2);
    let app = cluster.network(0, "app", "10.0.0.0/24");
    assert_eq!(choose(&cluster, "3", &[ip(13)]), Choice::Prefer(ip(13)), "not reserved");
    cluster.endpoint(0, app, "web", "10.0.0.11");
    assert_eq!(choose(&cluster, "1", &[]), Choice::Prefer(ip(11)), "web has it");
    let mut with_vip = Cluster::new(1);
    let other = with_vip.network(0, "app", "10.0.0.0/24");
    with_vip.service(0, other, "web", "10.0.0.11");
    assert_eq!(choose(&with_vip, "1", &[]), Choice::Prefer(ip(11)), "a VIP has it");
    cluster.grant(0, 1, app, (12, 12));
    assert_eq!(choose(&cluster, "2", &[]), Choice::Prefer(ip(12)), "another node owns it");
}

#[test]
fn address_in_use_is_kept_only_if_the_replaced_container_has_it() {
    let mut cluster = Cluster::new(1);
    let app = cluster.network(0, "app", "10.0.0.0/24");
    let user = cluster.endpoint(0, app, "db", "10.0.0.11");
    for (key, value) in [(PROJECT, "shop"), (SERVICE, "db")] {
        cluster.body(user).labels.insert(key.into(), value.into());
    }
    assert_eq!(choose(&cluster, "1", &[ip(11)]), Choice::Keep(ip(11)));
    assert_eq!(choose(&cluster, "1", &[]), Choice::Prefer(ip(11)), "a sibling has it");
}
