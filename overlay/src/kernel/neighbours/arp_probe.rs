//! Detects IPv4 address conflicts on a physical network with ARP probes (RFC 5227, section 2.1).

use std::io::{self, Read as _};
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use socket2::{Domain, Protocol, Socket, Type};
use types::MacAddr;

use super::announce::{Announcer, probe};
use crate::kernel::host::parent_links::HostLink;

/// Probes for an address on a host interface, and returns the MAC of the machine that uses it. Call
/// it in the host namespace. It blocks for up to 300 ms.
///
/// # Errors
///
/// The process is not root, or the interface no longer exists.
pub fn probe_address(link: &HostLink, address: Ipv4Addr) -> io::Result<Option<MacAddr>> {
    let Some(own) = link.mac else { return Ok(None) };
    let arp = i32::from((libc::ETH_P_ARP as u16).to_be());
    let mut socket = Socket::new(Domain::PACKET, Type::RAW, Some(Protocol::from(arp)))?;
    let announcer = Announcer::open()?;
    for _ in 0..PROBES {
        announcer.send(link.parent.index, &probe(own, address))?;
        let until = Instant::now() + WAIT;
        while let Some(left) = until.checked_duration_since(Instant::now()).filter(|d| !d.is_zero())
        {
            socket.set_read_timeout(Some(left))?;
            let mut frame = [0; 64];
            match socket.read(&mut frame) {
                Ok(length) => {
                    if let Some(mac) = sender(&frame[..length], address) {
                        return Ok(Some(mac));
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(None)
}

/// The sender MAC of an ARP frame whose sender address is `address`.
fn sender(frame: &[u8], address: Ipv4Addr) -> Option<MacAddr> {
    let arp = frame.get(12..42).filter(|arp| arp[..8] == [0x08, 0x06, 0, 1, 0x08, 0x00, 6, 4])?;
    (arp[16..20] == address.octets()).then(|| arp[10..16].try_into().ok().map(MacAddr))?
}

const PROBES: usize = 2;
const WAIT: Duration = Duration::from_millis(150);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arp_sender_holds_the_address_and_a_prober_does_not() {
        let (mac, ip) = (MacAddr([2, 0, 0, 0, 0, 9]), Ipv4Addr::new(192, 0, 2, 9));
        let asked = probe(mac, ip);
        assert_eq!((asked.len(), sender(&asked, ip)), (42, None));
        let mut answer = asked;
        answer[28..32].copy_from_slice(&ip.octets());
        assert_eq!(sender(&answer, ip), Some(mac));
        assert_eq!(sender(&answer[..41], ip), None);
    }
}
