//! The hints for a physical network whose fixed settings differ from the file's.

use super::*;

#[test]
fn only_a_physical_network_that_keeps_its_subnet_needs_the_project_removed() {
    let mut request = shop(&["lan"], Vec::new());
    let mut cluster = cluster_with(&request);
    let lan = cluster.state.networks.values_mut().next().expect("one");
    lan.body.driver = "macvlan".into();
    request.networks[0].driver = Some("ipvlan".into());
    request.networks[0].parent = Some("eth0".into());
    for (subnet, advice) in [
        ("10.0.0.0/24", "make the file match the network; or take the whole project down"),
        ("10.9.0.0/24", "add a network with another name"),
    ] {
        request.networks[0].subnets = vec![subnet.parse().expect("a subnet")];
        let error = refused(&cluster, &request);
        assert_eq!(error.code, "network_differs");
        assert!(error.hint.as_ref().is_some_and(|hint| hint.contains(advice)), "{error:?}");
    }
}
