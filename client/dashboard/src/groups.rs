//! Divides the service map into one group per project. Each group has its own layout, so the
//! browser can arrange the groups to fit its window.

use std::collections::{BTreeMap, BTreeSet};

use api::types::{FlowEdge, FlowPeer, FlowPeerKind, Service};

use crate::graph::{self, Graph, MAX_PEERS};
use crate::params::Params;

/// The services and flows that match a page's parameters.
pub(crate) struct Map<'a> {
    pub(crate) flows: Vec<&'a FlowEdge>,
    /// Sorted by project.
    pub(crate) groups: Vec<Group<'a>>,
    /// Whether there are so many services that only denied flows are drawn.
    pub(crate) is_summary: bool,
    services: BTreeMap<&'a str, &'a Service>,
}

/// A project, or everything that belongs to none.
#[derive(Default)]
pub(crate) struct Group<'a> {
    pub(crate) project: Option<&'a str>,
    /// The flows that are drawn. Their peers can belong to other projects.
    pub(crate) graph: Graph<'a>,
    pub(crate) services: Vec<&'a Service>,
    /// The number of denied flows, including those that are not drawn.
    pub(crate) denied: usize,
    /// The other projects that its services connect to.
    pub(crate) calls: BTreeSet<&'a str>,
}

impl<'a> Map<'a> {
    pub(crate) fn new(flows: &'a [FlowEdge], services: &'a [Service], params: &'a Params) -> Self {
        let by_name: BTreeMap<_, _> =
            services.iter().map(|service| (service.name.as_str(), service)).collect();
        let project =
            |peer: &FlowPeer| find(&by_name, peer).and_then(|service| service.project.as_deref());
        let filter = params.filter();
        let focus = params.name.as_deref();
        let only = params.project.as_deref();
        let mut flows = graph::matching(flows, params);
        flows.retain(|flow| {
            only.is_none() || [project(&flow.from), project(&flow.to)].contains(&only)
        });
        let is_match = |service: &&Service| {
            params.denied != Some(true)
                && focus.is_none_or(|name| service.name == name)
                && (only.is_none() || service.project.as_deref() == only)
                && filter(&[&service.name])
        };
        // A flow belongs to its client's project, but a focused map is a single group.
        let owner = |flow: &FlowEdge| match focus {
            Some(name) => by_name.get(name).and_then(|service| service.project.as_deref()),
            None => only.or(project(&flow.from)).or(project(&flow.to)),
        };

        let mut groups = BTreeMap::<_, Group<'a>>::new();
        for service in services.iter().filter(is_match) {
            groups.entry(service.project.as_deref()).or_default().services.push(service);
        }
        for flow in &flows {
            let group = groups.entry(owner(flow)).or_default();
            group.denied += usize::from(flow.denied);
            group.calls.extend(project(&flow.to).filter(|to| Some(*to) != owner(flow)));
        }
        let mut drawn = Graph::new(&flows).flows;
        let listed: usize = groups.values().map(|group| group.services.len()).sum();
        let is_summary = listed > MAX_PEERS && drawn.len() < flows.len();
        if is_summary {
            drawn =
                flows.iter().copied().filter(|flow| flow.denied).take(MAX_SUMMARY_FLOWS).collect();
        }
        let groups = groups.into_iter().map(|(project, group)| {
            let own: Vec<_> = drawn.iter().copied().filter(|flow| owner(flow) == project).collect();
            Group { project, graph: Graph::new(&own), ..group }
        });
        Self { groups: groups.collect(), flows, is_summary, services: by_name }
    }

    pub(crate) fn service(&self, peer: &FlowPeer) -> Option<&'a Service> {
        find(&self.services, peer)
    }

    /// The name on a box. The group's own services omit their project.
    pub(crate) fn label(&self, group: &Group<'_>, peer: &FlowPeer) -> String {
        let own = self.service(peer).filter(|service| service.project.as_deref() == group.project);
        own.map_or_else(|| graph::shorten(&peer.name), short_name)
    }
}

/// A service's name without its project.
pub(crate) fn short_name(service: &Service) -> String {
    let rest = |project| service.name.strip_prefix(project)?.strip_prefix('_');
    graph::shorten(service.project.as_deref().and_then(rest).unwrap_or(&service.name))
}

fn find<'a>(services: &BTreeMap<&str, &'a Service>, peer: &FlowPeer) -> Option<&'a Service> {
    services.get(peer.name.as_str()).copied().filter(|_| peer.kind == FlowPeerKind::Service)
}

const MAX_SUMMARY_FLOWS: usize = 4;
