//! Checks that the host meets the data plane's requirements, before anything is created.

pub(crate) mod tables;

use std::io;
use std::process::{Command, Stdio};
use std::thread;

use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::RouteNetlinkMessage;

use crate::kernel::Kernel;
use crate::kernel::error::NetlinkError;
use crate::kernel::host::port_owners::{PortOwner, udp_owner};
use crate::kernel::netlink::client::{Client, errno};
use crate::kernel::netlink::encode;
use crate::kernel::netns::{Netns, enter_new};
use crate::state::{Link, LinkKind, NetnsKey, Vxlan};

/// A requirement that the host does not meet.
#[derive(Debug, thiserror::Error)]
pub enum ProbeError {
    /// No `CAP_NET_ADMIN` or `CAP_SYS_ADMIN`.
    #[error("not root: the data plane needs CAP_NET_ADMIN and CAP_SYS_ADMIN")]
    NotRoot,
    /// No `nft`.
    #[error("no `nft` program: install nftables")]
    NoNft,
    /// No VXLAN in the kernel.
    #[error("this kernel has no VXLAN: load the module `vxlan`")]
    NoVxlan(#[source] NetlinkError),
    /// A program, or another VXLAN device, has the port.
    #[error("UDP port {port} is taken by {owner}: stop it, or choose another port for the cluster")]
    PortTaken {
        /// The port.
        port: u16,
        /// A description of the port's holder.
        owner: String,
    },
    /// A namespace cannot be made.
    #[error("cannot create a network namespace")]
    Namespace(#[source] io::Error),
    /// The kernel refused a trial VXLAN device for another reason.
    #[error("cannot create a test VXLAN device")]
    Refused(#[source] NetlinkError),
}

impl Kernel {
    /// Checks privileges, `nft`, VXLAN support and the VXLAN UDP port, and returns every failure.
    /// It leaves nothing behind. The port is not checked once a network exists, because overlayd
    /// then holds it.
    pub async fn probe(&self, port: u16) -> Vec<ProbeError> {
        let mut lacks = Vec::new();
        let mut nft = Command::new("nft");
        if nft.arg("--version").stdout(Stdio::null()).stderr(Stdio::null()).status().is_err() {
            lacks.push(ProbeError::NoNft);
        }
        match trial_namespace() {
            Ok(ns) => lacks.extend(trial_vxlan(&ns, port).await.err()),
            Err(e) if e.raw_os_error() == Some(errno::EPERM) => lacks.push(ProbeError::NotRoot),
            Err(e) => lacks.push(ProbeError::Namespace(e)),
        }
        let mounted = self.mounts().list().unwrap_or_default();
        if !mounted.iter().any(|ns| matches!(ns, NetnsKey::Network(_))) {
            let owner = self.inner.host.spawn(move || udp_owner(port)).await;
            let taken = |owner: PortOwner| ProbeError::PortTaken { port, owner: owner.to_string() };
            lacks.extend(owner.ok().flatten().map(taken));
        }
        lacks
    }
}

fn trial_namespace() -> io::Result<Netns> {
    thread::scope(|scope| {
        let make = || {
            enter_new()?;
            Netns::current()
        };
        let thread = scope.spawn(make);
        thread.join().unwrap_or_else(|_| Err(io::Error::other("the thread panicked")))
    })
}

/// Creates a trial VXLAN device in a scratch namespace, where its name, VNI and port cannot
/// conflict.
async fn trial_vxlan(ns: &Netns, port: u16) -> Result<(), ProbeError> {
    let mut client = Client::open(ns).await.map_err(ProbeError::Namespace)?;
    let vxlan = Vxlan { vni: 1, local: None, port, learning: false, encrypted: false };
    let link = Link {
        kind: LinkKind::Vxlan(vxlan),
        mac: None,
        mtu: None,
        up: false,
        master: None,
        port: None,
        alias: String::new(),
    };
    let message = RouteNetlinkMessage::NewLink(encode::new_link("vx0", &link, None));
    let made = client.request(message, NLM_F_CREATE | NLM_F_EXCL).await;
    made.map_err(|e| match e.errno {
        errno::EOPNOTSUPP => ProbeError::NoVxlan(e),
        errno::EPERM => ProbeError::NotRoot,
        _ => ProbeError::Refused(e),
    })
}
