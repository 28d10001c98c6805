//! Reads an interface's MAC address, IP addresses and default routes from a container's network
//! namespace.

use std::io;
use std::net::IpAddr;
use std::path::Path;

use ipnet::IpNet;
use overlay::kernel::current_netns;
use overlay::kernel::netns::Netns;

use super::PluginError;

/// An interface as the kernel reports it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InterfaceState {
    /// Its MAC.
    pub mac: Option<String>,
    /// Its addresses, link-local ones too.
    pub addresses: Vec<IpNet>,
    /// The gateways of its default routes in the main table.
    pub gateways: Vec<IpAddr>,
}

/// Reads the state of an interface; `None` if it does not exist.
pub fn inspect(netns: &str, ifname: &str) -> Result<Option<InterfaceState>, PluginError> {
    let opened = Netns::open(Path::new(netns))
        .map_err(|source| PluginError::NoNetns { netns: netns.to_owned(), source })?;
    opened.run(|| read_state(ifname)).and_then(|seen| seen).map_err(PluginError::Inspect)
}

/// Reads the state in the calling thread's namespace.
fn read_state(ifname: &str) -> io::Result<Option<InterfaceState>> {
    let Some(mac) = current_netns::mac(ifname)? else { return Ok(None) };
    let addresses = current_netns::addresses()?.into_iter().filter(|(link, _)| link == ifname);
    let routes = current_netns::default_routes().filter(|route| route.link == ifname);
    Ok(Some(InterfaceState {
        mac: Some(mac.to_string()),
        addresses: addresses.map(|(_, address)| address).collect(),
        gateways: routes.map(|route| route.gateway).collect(),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_is_found_and_a_missing_interface_is_not() {
        let lo = read_state("lo").expect("readable").expect("there is one");
        assert_eq!(lo.mac.as_deref(), Some("00:00:00:00:00:00"));
        assert_eq!(read_state("none-such").expect("readable"), None);
    }
}
