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

impl Rule {
    /// The client of the rules for other hosts' routing mesh. No packet has this source.
    pub const MESH: Address = Address([u32::MAX; _]);

    /// Whether this rule exists, or one for all ports of its client or for all clients of its port.
    pub fn is_allowed(self, mut has_rule: impl FnMut(&Self) -> bool) -> bool {
        has_rule(&self)
            || has_rule(&Self { port: Be16(0), protocol: 0, ..self })
            || has_rule(&Self { client: Address::UNSPECIFIED, ..self })
    }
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
        !self.endpoint.is_isolated()
            || self.rule(frame, frame.address(self.end.other())).is_allowed(has_rule)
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
