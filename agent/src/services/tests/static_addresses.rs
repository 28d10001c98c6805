//! VIPs and automatic addresses keep clear of the static addresses of containers.

use std::net::IpAddr;

use super::*;

fn address(last: u8) -> IpAddr {
    [203, 0, 113, last].into()
}

impl Member {
    fn vips(&self) -> Vec<IpAddr> {
        let state = self.joined.state();
        let mut vips: Vec<_> = state.services.values().flat_map(|s| s.body.vips()).collect();
        vips.sort();
        vips.into_iter().map(|(_, vip)| vip).collect()
    }

    async fn allocate(&self, wanted: &[IpAddr]) -> IpAddr {
        let network = self.joined.state().find_network("shop_app").expect("applied").id;
        let claim = Claim { network, name: None, wanted };
        let taken = self.joined.allocator.take_addresses(&claim).await.expect("a free address");
        taken.ipv4.expect("an IPv4 network").into()
    }
}

#[tokio::test]
async fn vips_avoid_static_and_pinned_addresses() {
    let manager = Member::first().await;
    let mut request = shop("203.0.113.0/24", &["a", "z"]);
    request.services[1].static_addresses = [address(2)].into();
    request.services[1].host_data = true;
    request.services[1].networks.get_mut("shop_app").expect("its network").vips = vec![address(3)];
    manager.applied(&request).await;
    assert_eq!(manager.vips(), [address(3), address(4)]);

    request.services[1].static_addresses.insert(address(4));
    assert_eq!(manager.applied(&request).await, ["update shop_a"]);
    assert_eq!(manager.vips(), [address(3), address(5)]);
    assert_eq!(manager.allocate(&[address(4)]).await, address(4));
    manager.stop().await;
}

#[tokio::test]
async fn recorded_static_addresses_go_only_to_an_explicit_request() {
    let manager = Member::first().await;
    let worker = manager.admit(1, Role::Worker).await;
    let mut request = shop("203.0.113.0/24", &["db"]);
    manager.applied(&request).await;
    request.services[0].static_addresses = [3, 4, 128, 200].map(address).into();
    assert_eq!(manager.applied(&request).await, [""; 0]);

    let services = shop("203.0.113.0/24", &["web"]).services;
    manager.applied(&ApplyRequest { project: "blog".into(), services, ..Default::default() }).await;
    assert_eq!(manager.vips(), [address(2), address(5)]);
    assert_eq!(manager.allocate(&[]).await, address(6));
    worker.sees(|state| state.services.len() == 2).await;
    let automatic = worker.allocate(&[]).await;
    assert!(!request.services[0].static_addresses.contains(&automatic), "{automatic}");
    assert_eq!(worker.allocate(&[address(3)]).await, address(3));
    worker.stop().await;
    manager.stop().await;
}
