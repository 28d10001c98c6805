//! Reads the TCP ports on which a container listens.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::Host;
use super::operation::HostOperation;
use crate::model::Container;

impl Host {
    /// Returns the TCP ports on which a container accepts connections from outside, or `None` if
    /// they cannot be read.
    pub(crate) async fn listening_ports(&self, container: &Container) -> Option<BTreeSet<u16>> {
        let list = HostOperation::ListListeners { id: container.id.clone() };
        ports(&self.shell.query(&list).await.ok()?)
    }
}

fn ports(output: &str) -> Option<BTreeSet<u16>> {
    let listeners = output.lines().filter_map(listener);
    let reachable = listeners.filter(|(address, _)| !address.to_canonical().is_loopback());
    output.starts_with("table").then(|| reachable.map(|(_, port)| port).collect())
}

/// Parses `ADDRESS:PORT` in hexadecimal. The address consists of little-endian 32-bit words.
fn listener(line: &str) -> Option<(IpAddr, u16)> {
    let (address, port) = line.split_once(':')?;
    let mut bytes = u128::from_str_radix(address, 16).ok()?.to_be_bytes();
    bytes.chunks_mut(4).for_each(<[u8]>::reverse);
    let address = match address.len() {
        8 => IpAddr::from([bytes[12], bytes[13], bytes[14], bytes[15]]),
        32 => IpAddr::from(bytes),
        _ => return None,
    };
    Some((address, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listeners_outside_loopback_count() {
        let output = "table\n0B00007F:9C41\n00000000:0050\n7F00000A:0051\ntable\n\
                      00000000000000000000000001000000:0052\n\
                      0000000000000000FFFF00000100007F:0053\n\
                      00000000000000000000000000000000:01BB\nnonsense:é\n";
        assert_eq!(ports(output), Some([80, 81, 443].into()));
    }

    #[test]
    fn an_unreadable_table_differs_from_an_empty_one() {
        assert_eq!(ports(""), None);
        assert_eq!(ports("table\n"), Some([].into()));
    }
}
