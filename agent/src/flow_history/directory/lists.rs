//! Resolves the flows that `allow_to` and `sources` decide.

use std::net::IpAddr;

use desired::ports::Publisher;
use gossip::service::{External, Protocol};
use gossip::{Endpoint, Network};
use overlay::flow_counters::FlowKey;
use requests::policies::border::{self, Border};

use super::{Directory, OUTSIDE, Origin, Resolution, edge, external, protocol, service_side};
use crate::flow_history::history::Edge;

impl<'a> Directory<'a> {
    /// Completes the edge of a sandbox's connection to a server outside its networks.
    pub(super) fn under_allow_to(
        &mut self,
        mut edge: Box<Edge>,
        own: &[(&Endpoint, &Network)],
        key: FlowKey,
        server: IpAddr,
        name: Option<String>,
    ) -> Resolution {
        let state = self.state;
        let name = if desired::is_uplink(state, server) {
            Some(dns::HOST_NAMES[0].to_owned())
        } else {
            name.filter(|_| External::may_be_at(server))
        };
        edge.outbound_host = name.clone().or_else(|| Some(server.to_string()));
        let endpoints: Vec<_> = own.iter().map(|(endpoint, _)| *endpoint).collect();
        let Some(restriction) = self.border().allow_to.restriction(&endpoints) else {
            return Resolution::Edge(edge);
        };
        // Only an entry without ports allows other protocols, and only it matches port 0.
        let port = protocol(key).map_or((Protocol::Tcp, 0), |protocol| (protocol, key.port));
        let Some((by, entry)) =
            restriction.allowing(state, name.as_deref(), Some(server), Some(port))
        else {
            return Resolution::Unlisted(edge);
        };
        edge.policy = Some(format!("{} ({entry})", border::allow_to(state, [&by])));
        Resolution::Edge(edge)
    }

    /// Packets to the outside that a network's router denied.
    pub(super) fn denied_outbound(
        &mut self,
        network: &'a Network,
        key: FlowKey,
        client: IpAddr,
        server: IpAddr,
        name: Option<&String>,
    ) -> Resolution {
        let to = self
            .node_at(network, server)
            .unwrap_or_else(|| external(name.map(String::as_str), Some(server)));
        let Some(endpoint) = self.endpoint_at(network, client) else {
            return Resolution::Partial(edge(external(None, Some(client)), to, key, None));
        };
        Resolution::Edge(edge(
            self.workload(endpoint, network, None),
            to,
            key,
            self.lists_of(endpoint),
        ))
    }

    /// A sandbox's denied DNS queries.
    pub(in crate::flow_history) fn denied_name(
        &mut self,
        origin: &Origin,
        name: &str,
    ) -> Option<Edge> {
        let Origin::Sandbox { endpoints, .. } = origin else { return None };
        let endpoint = endpoints.iter().find_map(|id| self.state.endpoints.get(id))?;
        let network = self.state.networks.get(&endpoint.body.network)?;
        Some(Edge {
            from: self.workload(endpoint, network, None),
            to: external(Some(name), None),
            protocol: None,
            port: None,
            denied: true,
            policy: self.lists_of(endpoint),
            outbound_host: None,
        })
    }

    /// A sandbox's lookups of SRV or similar records.
    pub(in crate::flow_history) fn lookup(&mut self, origin: &Origin, name: &str) -> Option<Edge> {
        let edge = self.denied_name(origin, name)?;
        Some(Edge { denied: false, policy: None, outbound_host: Some(name.into()), ..edge })
    }

    /// Packets to a published port that its source lists denied. Like an allowed edge, the result
    /// has the container's port.
    pub(super) fn denied_source(&mut self, key: FlowKey, address: IpAddr) -> Option<Resolution> {
        let state = self.state;
        let own = self.own;
        let (found, lists) = self.border().published(own, address, (protocol(key)?, key.port))?;
        let mut to = match found.publisher {
            Publisher::Service(id) => service_side(state.services.get(&id)?, found.network.id),
            Publisher::Endpoint(id) => {
                self.workload(state.endpoints.get(&id)?, found.network, None)
            }
        };
        // A worker may see what its own host denied.
        to.node = Some(own);
        let port = found.port.target.saturating_add(key.port - found.port.published);
        Some(Resolution::Edge(edge(
            external(Some(OUTSIDE), None),
            to,
            FlowKey { port, ..key },
            lists,
        )))
    }

    fn lists_of(&mut self, endpoint: &Endpoint) -> Option<String> {
        let restriction = self.border().restriction(endpoint)?;
        Some(border::allow_to(self.state, restriction.lists.keys()))
    }

    fn border(&mut self) -> &mut Border<'a> {
        self.border.get_or_insert_with(|| Border::new(self.state))
    }
}
