//! Logs in to nodes, and keeps the connections that reach the right machines.

use std::collections::BTreeMap;
use std::rc::Rc;

use api::error::Failure;
use api::types::Node;

use super::cluster::Cluster;
use super::daemons::{self, Verdict};
use crate::concurrent::join_all;
use crate::host::link::Connector;
use crate::host::route::{cannot_connect, without_alias};
use crate::host::{Host, SshOptions};

#[derive(Default)]
pub(super) struct Logins {
    /// The usable hosts, in the order of the nodes.
    pub(super) hosts: Vec<Host>,
    /// The error of each other node.
    pub(super) unusable: BTreeMap<String, Failure>,
    /// A notice for each host whose Docker daemon could not be confirmed.
    pub(super) unconfirmed: Vec<String>,
}

impl Logins {
    pub(super) async fn open(
        cluster: &Cluster<'_>,
        connector: &Rc<Connector>,
        nodes: &[&Node],
        ssh: &SshOptions,
    ) -> Self {
        let mut logins = Self::default();
        logins.add(cluster, connector, nodes, ssh).await;
        // A node without a login has had its advertised addresses tried already.
        let failed = nodes.iter().filter(|node| {
            logins
                .unusable
                .get(&node.name)
                .is_some_and(|failure| failure.message != cannot_connect(&node.name))
        });
        let rerouted = Vec::from_iter(failed.filter_map(|node| without_alias(node, ssh)));
        logins.add(cluster, connector, &Vec::from_iter(&rerouted), ssh).await;
        logins
            .hosts
            .sort_by_cached_key(|host| nodes.iter().position(|node| node.name == host.name));
        logins
    }

    /// A node that fails again keeps its first error.
    async fn add(
        &mut self,
        cluster: &Cluster<'_>,
        connector: &Rc<Connector>,
        nodes: &[&Node],
        ssh: &SshOptions,
    ) {
        let attempts =
            nodes.iter().map(|node| Host::connect(connector, node, cluster.project, ssh));
        let mut reached = Vec::new();
        for (node, result) in nodes.iter().zip(join_all(attempts).await) {
            match result {
                Ok(host) => reached.push(host),
                Err(failure) => self.refuse(&node.name, failure),
            }
        }
        let verdicts = daemons::check(cluster, &reached).await;
        for (host, verdict) in reached.into_iter().zip(verdicts) {
            match verdict {
                Verdict::Confirmed => self.accept(host),
                Verdict::Unconfirmed(reason) if host.is_guessed() => {
                    let failure = Failure::new(reason)
                        .because_of("from here, its advertised address may be another machine")
                        .hint(format!("add --ssh-host {}=DESTINATION", host.name));
                    self.refuse(&host.name, failure);
                }
                Verdict::Unconfirmed(notice) => {
                    self.unconfirmed.push(notice);
                    self.accept(host);
                }
                Verdict::Refused(failure) => self.refuse(&host.name, failure),
            }
        }
    }

    fn accept(&mut self, host: Host) {
        self.unusable.remove(&host.name);
        self.hosts.push(host);
    }

    fn refuse(&mut self, node: &str, failure: Failure) {
        self.unusable.entry(node.to_owned()).or_insert(failure);
    }
}
