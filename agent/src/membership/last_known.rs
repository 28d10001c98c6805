//! Saves the addresses that a membership runs with.
//!
//! An agent that starts before its interface exists resumes with them, so that local endpoints
//! work. It is then in the same state as a running agent whose interface has gone, and
//! `address_change` follows the interface when it appears.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use api::error::Chain;
use config::Advertise;
use serde::{Deserialize, Serialize};
use tracing::warn;

use super::underlay::{AdvertisedAddresses, gossip_port};
use crate::cluster::joined::{Underlay, VpnPeers};
use crate::host::advertise::Origin;
use crate::state::Agent;

/// The content of the file `underlay` in the data directory, as JSON.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LastKnown {
    /// The `advertise` setting and the gossip port that the addresses were resolved from.
    setting: (Option<String>, u16),
    advertised: SocketAddr,
    others: Vec<SocketAddr>,
    underlay: IpAddr,
    mtu: u32,
    by_route: bool,
    /// Where the address was first detected, if it is not configured.
    pub(super) origin: Option<Origin>,
    #[serde(default)]
    pub(super) vpn_peers: VpnPeers,
    #[serde(default)]
    pub(super) trusted_peers: BTreeSet<IpAddr>,
}

impl LastKnown {
    /// `None` if the file is missing or damaged.
    pub(super) fn load(agent: &Agent) -> Option<Self> {
        serde_json::from_slice(&agent.data_dir.last_underlay()?).ok()
    }

    /// Saves the addresses of a starting membership. A failure is only logged, because a member
    /// must start on a full disk.
    pub(super) fn save(
        agent: &Agent,
        reached: &AdvertisedAddresses,
        underlay: Underlay,
        is_new_member: bool,
    ) {
        let before = Self::load(agent).filter(|_| !is_new_member);
        let origin = before.as_ref().and_then(|before| before.origin.clone());
        let setting = setting(agent, reached.given.as_ref());
        let unchanged = before.as_ref().filter(|before| before.setting == setting);
        let current = Self {
            vpn_peers: unchanged.map(|before| before.vpn_peers.clone()).unwrap_or_default(),
            trusted_peers: unchanged.map(|before| before.trusted_peers.clone()).unwrap_or_default(),
            setting,
            advertised: reached.address,
            others: reached.others.clone(),
            underlay: underlay.address,
            mtu: underlay.mtu,
            by_route: underlay.by_route,
            origin: match reached.given {
                Some(_) => None,
                None => Origin::after(origin, reached.address.ip()),
            },
        };
        if before.as_ref() != Some(&current) {
            current.write(agent);
        }
    }

    pub(super) fn save_peers(agent: &Agent, vpn_peers: VpnPeers, trusted_peers: BTreeSet<IpAddr>) {
        if let Some(before) = Self::load(agent) {
            Self { vpn_peers, trusted_peers, ..before }.write(agent);
        }
    }

    fn write(&self, agent: &Agent) {
        if let Ok(json) = serde_json::to_vec(self)
            && let Err(error) = agent.data_dir.keep_last_underlay(&json)
        {
            warn!(error = %Chain(&error), "cannot save this host's addresses for the next start");
        }
    }

    /// The saved addresses, if they belong to the setting `given`. After a change of the setting,
    /// the operator may not want traffic on the old interface.
    pub(super) fn reuse(
        self,
        agent: &Agent,
        given: Option<Advertise>,
    ) -> Option<(AdvertisedAddresses, Underlay)> {
        let is_current = self.setting == setting(agent, given.as_ref());
        let reached = AdvertisedAddresses { given, address: self.advertised, others: self.others };
        let underlay = Underlay { address: self.underlay, mtu: self.mtu, by_route: self.by_route };
        is_current.then_some((reached, underlay))
    }
}

fn setting(agent: &Agent, given: Option<&Advertise>) -> (Option<String>, u16) {
    (given.map(ToString::to_string), gossip_port(agent))
}
