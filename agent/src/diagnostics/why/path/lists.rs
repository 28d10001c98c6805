//! Finds the `allow_to` and `sources` lists on a path.
//!
//! The records rarely decide alone: they have neither the addresses that a container has resolved,
//! nor the source address that a host sees. The probe and its trace decide the rest.

use std::net::IpAddr;

use api::types::Protocol;
use desired::allow_to::{AllowLists, Restriction};
use desired::local::Places;
use desired::ports::NodePort;
use desired::sources::SourceLists;
use gossip::NodeId;
use gossip::service::{Destination, Exposed, External, HostPattern};
use requests::names::display_name;
use requests::policies::border;

use super::{Path, Planner};
use crate::diagnostics::why::client::Client;
use crate::diagnostics::why::facts::{Fact, Resolution, SourceFacts, Table};
use crate::diagnostics::why::finding::{Finding, Stage};

/// A list that may deny a connection, with the verdict for each kind of evidence.
#[derive(Debug)]
pub(in crate::diagnostics::why) struct ListCheck {
    /// The namespace that enforces it.
    pub(in crate::diagnostics::why) place: (NodeId, Table),
    /// The prefix of the chains that deny there.
    pub(in crate::diagnostics::why) chain: &'static str,
    pub(in crate::diagnostics::why) if_denied: Finding,
    pub(in crate::diagnostics::why) if_passed: Finding,
    pub(in crate::diagnostics::why) if_unknown: Finding,
}

impl Planner<'_> {
    /// Applies the client's `allow_to` to a path that leaves its networks.
    pub(super) fn allow_to(
        &self,
        path: &mut Path,
        client: &Client<'_>,
        source: &Fact<SourceFacts>,
    ) {
        let state = self.state;
        let from = client.name();
        if source.as_ref().is_ok_and(|source| source.awaits_identity) {
            path.is_restricted = true;
            return path.findings.push(Stage::Source.fail(
                format!(
                    "outbound traffic of {from} is blocked until Docker reports its name and labels"
                ),
                format!("On {}, run overlayd status.", state.node_name(path.prober)),
            ));
        }
        let all_lists = AllowLists::new(state);
        let restriction = all_lists.restriction(&client.endpoints);
        path.is_restricted = restriction.is_some();
        let (Some(address), Some(network)) = (path.address, path.network) else { return };
        let service = path.service.and_then(|id| state.services.get(&id));
        let (name, server) = match service.filter(|_| !path.is_published) {
            Some(service) => (Some(service.name()), None),
            None => (self.admitting_name(source, address), Some(address)),
        };
        // Only an entry without ports allows ping, and only it matches port 0.
        let port = Some(path.port.map_or((Protocol::Tcp, 0), |port| (path.protocol, port)));
        let entry = Destination {
            host: name.clone().map_or(HostPattern::Range(address.into()), HostPattern::Name),
            ports: path.port.map(|port| Exposed {
                first: port,
                last: port,
                protocol: path.protocol,
            }),
        };
        let describe = |restriction: &Restriction<'_>| {
            format!("{entry} is not in {}", border::allow_to(state, restriction.lists.keys()))
        };
        let mut hint = format!("Add {entry} to allow_to.");
        if path.port.is_none() {
            hint += " Ping needs an entry without a port, so name a port to test one.";
        }
        if matches!(entry.host, HostPattern::Range(_)) {
            hint += " A listed name admits only the addresses that overlayd's resolver returns to this container.";
        }
        // The sandbox itself may forward a port that is published through one of its networks.
        let may_stay_inside =
            path.is_published && path.interface.is_none() && client.on(network).is_some();
        // The probe says nothing about a replica that has other lists.
        for replica in client.others() {
            let Some(other) = all_lists.restriction(&replica) else { continue };
            let is_same = |own: &Restriction<'_>| own.lists.keys().eq(other.lists.keys());
            if !restriction.as_ref().is_some_and(is_same)
                && border::allowing(state, &other, name.as_deref(), server, port).is_none()
            {
                let may_pass =
                    may_stay_inside || name.is_none() && border::has_name_for(&other, port);
                let message =
                    format!("for {}, {}", display_name(replica[0], state), describe(&other));
                path.findings.push(Stage::Policy.fail(message, &hint).unless(may_pass));
            }
        }
        let Some(restriction) = restriction else { return };
        if let Some((by, entry)) =
            border::allowing(state, &restriction, name.as_deref(), server, port)
        {
            let list = border::allow_to(state, [&by]);
            return path.findings.push(Stage::Policy.ok(format!("{entry} is in {list}")));
        }
        let unlisted = describe(&restriction);
        let is_certain =
            !may_stay_inside && server.is_some() && !border::has_name_for(&restriction, port);
        let if_denied = Stage::Policy.fail(&unlisted, &hint);
        path.lists.push(ListCheck {
            place: (path.prober, Table::Network),
            chain: "policy_reject",
            if_passed: if is_certain {
                Stage::Policy.warn(
                    format!("{unlisted}, but the probe passed"),
                    "Look for a second interface with overlayd status.",
                )
            } else {
                Stage::Policy.ok("allow_to does not stop the probe")
            },
            if_unknown: if is_certain {
                if_denied.clone()
            } else {
                Stage::Policy.not_checked(format!("{unlisted}, but may be admitted otherwise"))
            },
            if_denied,
        });
    }

    /// The name that would admit `address` if it were listed.
    fn admitting_name(&self, source: &Fact<SourceFacts>, address: IpAddr) -> Option<String> {
        if desired::is_uplink(self.state, address) {
            return Some(dns::HOST_NAMES[0].into());
        }
        let name = match source.as_ref().ok()?.resolution.as_ref()? {
            Resolution::Hosts | Resolution::Foreign(_) | Resolution::Skipped(_) => return None,
            Resolution::Searched(full) => full,
            Resolution::Direct | Resolution::Unreadable(_) => &self.request.to,
        };
        let HostPattern::Name(name) = name.parse::<Destination>().ok()?.host else { return None };
        External::may_be_at(address).then_some(name)
    }

    /// Applies the source lists of the published port `number`.
    pub(super) fn sources(&self, path: &mut Path, port: &NodePort<'_>, number: u16) {
        let state = self.state;
        let restriction = SourceLists::new(state).restriction(port, number, &Places::default());
        let lists = restriction.map(|restriction| border::sources(state, restriction.lists.keys()));
        let (if_passed, if_unknown) = match &lists {
            Some(lists) => (
                Stage::Policy.ok(format!("{lists} does not stop the probe")),
                Stage::Policy.not_checked(format!("only the clients in {lists} may connect")),
            ),
            None => [OPEN; 2].map(|text| Stage::Policy.ok(text)).into(),
        };
        let host = state.node_name(path.prober);
        let lists = lists.unwrap_or_else(|| "the port's sources".into());
        let if_denied = Stage::Policy.fail(
            format!("the address of the probe from {host} is not in {lists}"),
            format!("Listed clients are not affected. To check one, run overlayd policy test ADDRESS SERVICE:{number}/{}", path.protocol),
        );
        path.lists.push(ListCheck {
            place: (path.origin, Table::Host),
            chain: "mesh_acl",
            if_denied,
            if_passed,
            if_unknown,
        });
    }
}

const OPEN: &str = "a published port is open to all clients";
