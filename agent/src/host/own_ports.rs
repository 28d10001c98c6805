//! Names the setting behind a host port that overlayd itself uses, so that a refusal to publish the
//! port says how to free it.

use config::Config;
use gossip::Genesis;
use gossip::service::Protocol;
use keeper::in_use::PortInUse;
use keeper::{HOST_DNS_ADDRESS, HOST_DNS_LISTEN_ADDRESS};
use overlay::kernel::PortOwner;

/// The ports that this host's configuration makes overlayd bind.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct OwnPorts {
    dns: Option<u16>,
    metrics: Option<u16>,
    health: Option<u16>,
    /// The gossip port, if `listen` sets it.
    listen: Option<u16>,
    gossip: u16,
}

impl OwnPorts {
    pub(crate) fn new(config: &Config) -> Self {
        let bound = |at| if at == HOST_DNS_ADDRESS { HOST_DNS_LISTEN_ADDRESS } else { at };
        Self {
            dns: config.dns.listen.map(|at| bound(at).port()),
            metrics: config.metrics_listen.map(|at| at.port()),
            health: config.health_listen.map(|at| at.port()),
            listen: config.listen.as_ref().and_then(|listen| listen.port),
            gossip: config.ports.gossip,
        }
    }

    /// Replaces the owner of each port that overlayd uses with the port's purpose and setting.
    pub(crate) fn explain(&self, genesis: &Genesis, in_use: &mut [PortInUse]) {
        let tcp = Protocol::Tcp;
        let udp = Protocol::Udp;
        // Keep these descriptions short: a manager shows only the first 64 characters of an owner.
        let dns = "overlayd's DNS server (to free it, set `dns: {listen: none}`)";
        let owners = [
            (tcp, self.dns, dns),
            (udp, self.dns, dns),
            (tcp, self.metrics, "overlayd's metrics (to free it, change `metrics_listen`)"),
            (tcp, self.health, "overlayd's health check (to free it, change `health_listen`)"),
            (udp, self.listen, "overlayd's gossip (to free it, change `listen`)"),
            (udp, Some(self.gossip), "overlayd's gossip (to free it, change `ports.gossip`)"),
            (udp, Some(genesis.vxlan_port), "overlayd's VXLAN (`ports.vxlan`, fixed at init)"),
            (
                udp,
                Some(genesis.wireguard_port),
                "overlayd's WireGuard (`ports.wireguard`, fixed at init)",
            ),
        ];
        // Replace only owners that are overlayd or the kernel, because another program may have
        // bound the port first.
        let kernel = PortOwner::Kernel.to_string();
        for taken in
            in_use.iter_mut().filter(|port| port.by.starts_with("overlayd") || port.by == kernel)
        {
            let at = (taken.port.protocol, Some(taken.port.port));
            if let Some((.., owner)) = owners.iter().find(|own| (own.0, own.1) == at) {
                taken.by = (*owner).to_owned();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use desired::testing::Cluster;
    use keeper::ports::HostPort;

    use super::*;

    #[test]
    fn only_ports_that_overlayd_has_bound_name_a_setting() {
        let genesis = Cluster::new(1).state.genesis;
        let config = Config { metrics_listen: "127.0.0.1:9100".parse().ok(), ..Config::default() };
        let owner = |protocol, port, by: &str| {
            let port = HostPort { protocol, port, address: None };
            let mut in_use = [PortInUse { port, by: by.into(), project: None }];
            OwnPorts::new(&config).explain(&genesis, &mut in_use);
            in_use[0].by.clone()
        };
        let (keeper, kernel) = ("overlayd-keeper (pid 7)", PortOwner::Kernel.to_string());
        for (protocol, port, by, setting) in [
            (Protocol::Udp, 36, keeper, "`dns: {listen: none}`"),
            (Protocol::Tcp, 9100, "overlayd (pid 6)", "`metrics_listen`"),
            (Protocol::Udp, 7947, "overlayd (pid 6)", "`ports.gossip`"),
            (Protocol::Udp, genesis.vxlan_port, &kernel, "`ports.vxlan`"),
        ] {
            let owner = owner(protocol, port, by);
            assert!(owner.contains(setting) && owner.len() <= 64, "{owner}");
        }
        assert_eq!(owner(Protocol::Tcp, 9100, "node_exporter (pid 8)"), "node_exporter (pid 8)");
        assert_eq!(owner(Protocol::Tcp, 8080, keeper), keeper);
    }
}
