use desired::testing::Cluster;

use super::*;

#[test]
fn endpoints_and_virtual_ips_fill_a_network() {
    let mut cluster = Cluster::new(1);
    let app = cluster.network(0, "app", "10.0.0.0/29,fd00::/64");
    for n in 2..6 {
        cluster.endpoint(0, app, &format!("e{n}"), &format!("10.0.0.{n}"));
    }
    assert_eq!(problems(&cluster.state, cluster.node(0)), []);
    cluster.service(0, app, "web", "10.0.0.6");
    let found = problems(&cluster.state, cluster.node(0));
    assert!(matches!(&found[..], [problem] if problem.message.contains("5 of 5")), "{found:?}");
}

#[test]
fn full_network_is_advised_a_larger_subnet() {
    let mut cluster = Cluster::new(1);
    let app = cluster.network(0, "app", "10.0.0.0/30");
    cluster.endpoint(0, app, "web", "10.0.0.2");
    let found = problems(&cluster.state, cluster.node(0));
    assert!(format!("{found:?}").contains("a larger subnet"), "{found:?}");
}
