//! Reads the addresses of this host's interfaces and whether IPv6 is enabled, with a cache.

use std::fs::File;
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::FileExt as _;
use std::os::unix::net::UnixDatagram;
use std::sync::{Mutex, PoisonError};

use desired::local::Interfaces;
use overlay::kernel::current_netns;
use rustix::net::netdevice::name_to_index;

/// The addresses of this host's interfaces, except link-local ones. A failed read yields none, and the next call retries.
pub(crate) fn interfaces() -> Interfaces {
    read().unwrap_or_default()
}

fn read() -> io::Result<Interfaces> {
    let mut interfaces = Interfaces::new();
    for (link, net) in current_netns::addresses()? {
        if !matches!(net.addr(), IpAddr::V6(address) if address.is_unicast_link_local()) {
            interfaces.entry(link).or_default().insert(net.addr());
        }
    }
    Ok(interfaces)
}

/// The index of an interface in the calling thread's network namespace.
pub(crate) fn index(name: &str) -> io::Result<u32> {
    // The ioctl needs a socket of any family.
    Ok(name_to_index(UnixDatagram::unbound()?, name)?)
}

/// Caches what several tasks read from the host's namespace on every change. Each read gets slower with the number of
/// sandboxes.
#[derive(Debug, Default)]
pub(crate) struct InterfaceCache {
    interfaces: Mutex<(Option<u64>, Interfaces)>,
    /// The `disable_ipv6` sysctls for all and for new interfaces. They stay open, because the path look-up is the slow part.
    switches: Mutex<Option<[File; 2]>>,
}

impl InterfaceCache {
    /// Like [`interfaces`], but reread only if the change counter `changes` differs from the last call or is `None`. If the read
    /// fails, the previous addresses are returned, so that their published ports stay open.
    pub(crate) fn interfaces(&self, changes: Option<u64>) -> Interfaces {
        let mut kept = self.interfaces.lock().unwrap_or_else(PoisonError::into_inner);
        if changes.is_none() || kept.0 != changes {
            match read() {
                Ok(found) => *kept = (changes, found),
                Err(error) => tracing::warn!(%error, "cannot list this host's addresses"),
            }
        }
        kept.1.clone()
    }

    /// Whether new interfaces of this host have IPv6: it may be switched off for them, and the kernel may have none.
    pub(crate) fn has_ipv6(&self) -> bool {
        let mut switches = self.switches.lock().unwrap_or_else(PoisonError::into_inner);
        if switches.is_none() {
            let open = |of| File::open(format!("/proc/sys/net/ipv6/conf/{of}/disable_ipv6"));
            *switches = open("all").and_then(|all| Ok([all, open("default")?])).ok();
        }
        let is_on = |switch: &File| {
            let mut value = [0];
            switch.read_at(&mut value, 0).is_ok_and(|length| value[..length] == *b"0")
        };
        switches.as_ref().is_some_and(|switches| switches.iter().all(is_on))
    }
}
