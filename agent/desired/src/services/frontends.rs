//! A model of which backends each frontend uses. The tests compare it with the nftables rules.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use gossip::Family;

use super::{Backend, EndpointMode, Ineligible, PortMapping, PublishMode, Service};

/// An address or port that clients connect to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Frontend<'a> {
    /// A virtual IP, for all protocols and ports.
    Vip(IpAddr),
    /// A port published on this host, in one address family.
    Port(&'a PortMapping, Family),
}

/// Whether a backend gets new connections through one frontend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BackendState {
    /// It gets new connections.
    Active,
    /// The backend gets new connections only because no backend is eligible. This applies to a
    /// starting backend behind a VIP. It also applies when all backends are unreachable, because
    /// the fault is then more likely in this host or in the probe.
    LastResort(Ineligible),
    /// It gets no new connections, for a reason that does not depend on the frontend.
    Ineligible(Ineligible),
    /// It gets no new connections, because it has no address in the frontend's family.
    WrongFamily,
    /// It gets no new connections, because the port is published in host mode and the backend runs
    /// on another node.
    OtherNode,
    /// It gets no new connections, because `local_first` or `prefer_same` prefers another backend.
    LocalPreferred,
}

impl Service {
    /// The VIPs, then the ports published on this host.
    ///
    /// A port appears once for each family that it is published in. It accepts traffic only while
    /// [`PortMapping::held`] is true.
    pub(crate) fn frontends(&self) -> impl Iterator<Item = Frontend<'_>> {
        let vips = match &self.mode {
            EndpointMode::Vip(vips) => vips.as_slice(),
            EndpointMode::DnsRoundRobin => &[],
        };
        let ports = self.ports.iter().flat_map(|port| {
            let families = [Family::V4, Family::V6].into_iter();
            families
                .filter(|family| port.host_ip.is_none_or(|ip| family_of(ip) == *family))
                .map(move |family| Frontend::Port(port, family))
        });
        vips.iter().copied().map(Frontend::Vip).chain(ports)
    }

    /// The state of every backend for one frontend, by the keys of [`Service::backends`].
    pub(crate) fn backend_states(&self, frontend: Frontend<'_>) -> BTreeMap<&str, BackendState> {
        let with_starting = matches!(frontend, Frontend::Vip(_)) && self.uses_starting();
        let selected = self.select(with_starting, |backend| frontend.excludes(backend).is_none());
        let selected: BTreeSet<&str> = selected.into_iter().map(|(key, _)| key).collect();
        let state = |key: &str, backend: &Backend| match backend.ineligible {
            None if selected.contains(key) => BackendState::Active,
            Some(reason) if selected.contains(key) => BackendState::LastResort(reason),
            Some(reason) => BackendState::Ineligible(reason),
            None => frontend.excludes(backend).unwrap_or(BackendState::LocalPreferred),
        };
        self.backends.iter().map(|(key, backend)| (key.as_str(), state(key, backend))).collect()
    }
}

impl Frontend<'_> {
    /// The address family.
    pub(crate) fn family(self) -> Family {
        match self {
            Self::Vip(address) => family_of(address),
            Self::Port(_, family) => family,
        }
    }

    /// The state of a backend that this frontend can never use.
    fn excludes(self, backend: &Backend) -> Option<BackendState> {
        if !backend.addresses().any(|address| family_of(address) == self.family()) {
            return Some(BackendState::WrongFamily);
        }
        let host_mode = matches!(self, Self::Port(port, _) if port.mode == PublishMode::Host);
        (host_mode && !backend.local).then_some(BackendState::OtherNode)
    }
}

impl BackendState {
    /// Whether the backend gets new connections.
    pub(crate) fn gets_connections(self) -> bool {
        matches!(self, Self::Active | Self::LastResort(_))
    }
}

fn family_of(address: IpAddr) -> Family {
    if address.is_ipv4() { Family::V4 } else { Family::V6 }
}
