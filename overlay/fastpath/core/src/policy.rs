//! Checks a packet against the allow rules. `has_rule` looks a rule up in their map.
//!
//! The router's nftables rules are the reference. A denied packet is declined, so that the router
//! rejects and counts it.

use crate::frame::Frame;
use crate::tables::{Endpoint, Rule};
use crate::wire::{Address, Be16, End};

/// The first ephemeral port, as `CLIENTS` in `overlay::policies`.
const FIRST_CLIENT_PORT: u16 = 32768;

/// Whether a port is ephemeral.
pub const fn is_client_port(port: Be16) -> bool {
    port.get() >= FIRST_CLIENT_PORT
}

/// The end of a packet that is taken for the server.
#[derive(Clone, Copy)]
pub struct Server<'a> {
    /// Its network.
    pub vni: u32,
    /// Its endpoint.
    pub endpoint: &'a Endpoint,
    /// The end of the packet that has its address.
    pub end: End,
}

impl Server<'_> {
    /// Whether the endpoint at the frame's other end may reach this one.
    pub fn allows(self, frame: &Frame, has_rule: impl Fn(&Rule) -> bool) -> bool {
        if !self.endpoint.is_isolated() {
            return true;
        }
        let mut rule = self.rule(frame, frame.address(self.end.other()));
        if has_rule(&rule) {
            return true;
        }
        rule.port = Be16(0);
        rule.protocol = 0;
        has_rule(&rule) || self.allows_all(frame, has_rule)
    }

    /// Whether any client may reach this port.
    pub fn allows_all(self, frame: &Frame, has_rule: impl Fn(&Rule) -> bool) -> bool {
        !self.endpoint.is_isolated() || has_rule(&self.rule(frame, Address::UNSPECIFIED))
    }

    fn rule(self, frame: &Frame, client: Address) -> Rule {
        Rule {
            vni: self.vni,
            group: self.endpoint.group,
            client,
            port: frame.port(self.end),
            protocol: frame.protocol.into(),
        }
    }
}
