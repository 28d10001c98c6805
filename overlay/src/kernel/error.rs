//! The errors of observing and changing kernel state.

use std::fmt;
use std::io;
use std::time::Duration;

use super::netns::NetnsError;
use crate::plan::{Object, Step};
use crate::sharing::Sharing;
use crate::state::NetnsKey;

/// The kernel refused a netlink request. The request changed nothing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct NetlinkError {
    /// `errno(3)`; 0 if the kernel gave none.
    pub errno: i32,
    /// The kernel's extended ACK message, if any.
    pub message: Option<String>,
}

impl NetlinkError {
    /// A dump exceeded its read budget.
    pub(crate) fn too_many_entries() -> Self {
        Self { errno: 0, message: Some("too many entries to read".into()) }
    }

    /// A list changed while it was dumped.
    pub(crate) fn interrupted() -> Self {
        Self { errno: libc::EINTR, message: None }
    }

    /// Every attempt at a dump was interrupted.
    pub(crate) fn keeps_changing(attempts: u32) -> Self {
        let message = format!(
            "another program changed the list during each of {attempts} attempts to read it"
        );
        Self { errno: 0, message: Some(message) }
    }

    /// Whether a dump was inconsistent, so that another attempt may succeed.
    pub(crate) fn is_interrupted(&self) -> bool {
        [libc::EINTR, libc::EAGAIN].contains(&self.errno)
    }
}

impl fmt::Display for NetlinkError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.errno == 0 {
            return f
                .write_str(self.message.as_deref().unwrap_or("no reply on the netlink socket"));
        }
        let error = io::Error::from_raw_os_error(self.errno);
        match &self.message {
            Some(message) => write!(f, "{message} ({error})"),
            None => write!(f, "{error}"),
        }
    }
}

/// The `nft` program failed. A script is one transaction: nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum NftError {
    /// `nft` is not installed.
    #[error("no `nft` program: install nftables")]
    Missing,
    /// `nft` could not be started.
    #[error("cannot run `nft`")]
    Run(#[source] io::Error),
    /// `nft` rejected the script, with this message.
    #[error("nft: {0}")]
    Refused(String),
    /// `nft` was killed after this time.
    #[error("`nft` timed out after {0:?} and was killed")]
    Timeout(Duration),
}

/// The kernel rejected a change of elements. Its transaction was rolled back.
#[derive(Debug, thiserror::Error)]
#[error("cannot change {}", match element { Some(element) => format!("{element} in {set}"), None => set.clone() })]
pub struct ElementsError {
    /// The set or map.
    pub set: String,
    /// The rejected element, if the error concerns one.
    pub element: Option<String>,
    /// The kernel's error.
    #[source]
    pub source: NetlinkError,
}

/// Kernel state could not be read.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum ObserveError {
    /// The mounts cannot be listed.
    #[error("cannot list the mounted namespaces")]
    List(#[source] io::Error),
    /// We lack `CAP_SYS_ADMIN`.
    #[error("not permitted: overlayd needs root (CAP_NET_ADMIN and CAP_SYS_ADMIN)")]
    NotPermitted,
    /// A socket cannot be opened in a namespace.
    #[error("cannot enter namespace {ns}")]
    Enter { ns: String, source: io::Error },
    /// A namespace cannot be opened.
    #[error("cannot open namespace {ns}")]
    Open { ns: String, source: NetnsError },
    /// Reading a sandbox timed out.
    #[error("reading namespace {ns} timed out after {limit:?}")]
    Timeout { ns: String, limit: Duration },
    /// The kernel refused to list something.
    #[error("cannot list {what} in namespace {ns}")]
    Netlink { ns: String, what: &'static str, source: NetlinkError },
}

/// Why a step failed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum ApplyError {
    /// We lack `CAP_NET_ADMIN` or `CAP_SYS_ADMIN`.
    #[error("not permitted: overlayd needs root (CAP_NET_ADMIN and CAP_SYS_ADMIN)")]
    NotPermitted,
    /// The kernel has no VXLAN.
    #[error("this kernel has no VXLAN: load the module `vxlan`")]
    NoVxlan(#[source] NetlinkError),
    /// WireGuard is no longer available in the kernel.
    #[error(
        "this kernel has no WireGuard: load the module `wireguard`, or start the agent with --wireguard=userspace"
    )]
    NoWireguard(#[source] NetlinkError),
    /// The kernel lacks the macvlan, ipvlan or VLAN driver.
    #[error("this kernel has no {driver}: load the module `{driver}`")]
    NoSharing { driver: &'static str, source: NetlinkError },
    /// A link cannot be created on its parent.
    #[error("cannot create a {sharing} link on host interface {parent}")]
    Parent { parent: String, sharing: Sharing, source: NetlinkError },
    /// A TAP device cannot be created.
    #[error("cannot create a TAP device: an encrypted network needs /dev/net/tun (module `tun`)")]
    NoTap(#[source] io::Error),
    /// Another VXLAN device in the underlay namespace has the same VNI and port.
    #[error(
        "VNI {vni} on UDP port {port} is taken by another VXLAN device in this host's namespace"
    )]
    VniTaken { vni: u32, port: u16 },
    /// The device cannot open its socket.
    #[error("UDP port {port} is taken by {owner}")]
    PortTaken { port: u16, owner: String },
    /// Another link has the name.
    #[error("a link named {name} already exists")]
    NameTaken { name: String },
    /// The kernel refused.
    #[error("the kernel rejected the request")]
    Netlink(#[from] NetlinkError),
    /// The rules were refused.
    #[error("cannot write the nftables rules")]
    Nft(#[from] NftError),
    /// Elements were refused.
    #[error("cannot update the nftables set elements")]
    Elements(#[from] ElementsError),
    /// The namespace is not there, or cannot be made or removed.
    #[error("namespace {ns} is unavailable")]
    Netns { ns: NetnsKey, source: NetnsError },
    /// Writing a sysctl, opening a socket or starting a thread failed.
    #[error("a system call failed")]
    Io(#[from] io::Error),
    /// An object that the step depends on failed. That failure is reported separately.
    #[error("skipped because {0} failed")]
    Blocked(String),
}

/// A step that failed or was skipped.
#[derive(Debug, thiserror::Error)]
#[error("{step}")]
pub struct StepError {
    /// The step.
    pub step: Step,
    /// The cause.
    #[source]
    pub source: ApplyError,
}

/// Describes an object for messages: "link eth0 in sb-web".
pub(crate) fn name(object: &Object) -> String {
    match object {
        Object::Namespace(ns) => format!("namespace {ns}"),
        Object::Link(ns, name) => format!("link {name} in {ns}"),
        Object::Table(ns, family) => format!("table {} overlayd in {ns}", family.as_str()),
    }
}
