//! `overlayd logs --follow`: follows each host, also after it was unavailable or has just joined.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::rc::Rc;
use std::time::Duration;

use api::types::Node;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::{sleep, timeout};

use super::cluster::Cluster;
use super::daemons::{self, Verdict};
use super::fleet::{Fleet, is_down};
use super::logs::LogOptions;
use crate::host::link::{Connector, PROBE};
use crate::host::{Host, LogPosition};

const POLL: Duration = Duration::from_secs(2);
/// Failed logins are spaced out, because servers ban clients that make many.
const MAX_BACKOFF: Duration = Duration::from_secs(30);

struct Follower<'a> {
    cluster: &'a Cluster<'a>,
    options: &'a LogOptions,
    connector: Rc<Connector>,
    /// The members, as the agent last listed them.
    nodes: RefCell<Vec<Node>>,
    /// The length of the longest node name.
    width: Cell<usize>,
}

/// Prints the logs until the command is stopped.
pub(super) async fn follow(
    cluster: &Cluster<'_>,
    fleet: Fleet,
    options: &LogOptions,
) -> Infallible {
    let Fleet { nodes, hosts, connector, .. } = fleet;
    let mut hosts: BTreeMap<_, _> =
        hosts.into_iter().map(|host| (host.name.clone(), host)).collect();
    let (nodes, width) = (RefCell::new(nodes), Cell::new(0));
    let follower = Follower { cluster, options, connector, nodes, width };
    let (mut followed, mut streams) = (options.ssh.skipped.clone(), FuturesUnordered::new());
    loop {
        let names: BTreeSet<_> =
            follower.nodes.borrow().iter().map(|node| node.name.clone()).collect();
        for name in names.into_iter().filter(|name| followed.insert(name.clone())) {
            follower.width.set(follower.width.get().max(name.len()));
            let host = hosts.remove(&name);
            streams.push(follower.follow_node(name, host));
        }
        let list = async {
            sleep(POLL).await;
            timeout(MAX_BACKOFF, cluster.agent.nodes()).await
        };
        // cancel-safe: the streams live outside of the loop, and listing changes nothing
        tokio::select! {
            Some(never) = streams.next() => return never,
            // The logs do not depend on the local agent, which may be restarting.
            listed = list => if let Ok(Ok(nodes)) = listed {
                follower.nodes.replace(nodes);
            }
        }
    }
}

impl Follower<'_> {
    async fn follow_node(&self, name: String, mut connected: Option<Host>) -> Infallible {
        let (output, LogOptions { services, tail, .. }) = (self.cluster.output, self.options);
        let (mut position, is_missing) = (LogPosition::default(), Cell::new(connected.is_none()));
        let print = |line: &str| output.answer(&format!("{name:<0$} {line}", self.width.get()));
        let on_start = || {
            if is_missing.replace(false) {
                output.notice(&format!("now following the logs of {name}"));
            }
        };
        loop {
            let host = match connected.take() {
                Some(host) => host,
                None => self.connect(&name).await,
            };
            let result = host.follow_logs(services, *tail, &mut position, &on_start, &print).await;
            if !is_missing.replace(true) {
                let reason = result.err().map(|error| error.to_string());
                let reason = reason.unwrap_or_else(|| "its Docker has stopped".to_owned());
                output.explain(&format!(
                    "warning: the logs of {name} are interrupted, and resume when it is back: \
                     {reason}"
                ));
            }
            sleep(POLL).await;
            if host.shell.query(&[PROBE], &[]).await.is_ok() {
                connected = Some(host);
            }
        }
    }

    /// Waits until a node is up and usable.
    async fn connect(&self, name: &str) -> Host {
        let mut backoff = POLL;
        loop {
            sleep(POLL).await;
            let node = self.nodes.borrow().iter().find(|node| node.name == name).cloned();
            let Some(node) = node.filter(|node| !is_down(node)) else { continue };
            let (project, ssh) = (self.cluster.project, &self.options.ssh);
            if let Ok(host) = Host::connect(&self.connector, &node, project, ssh).await {
                let verdicts = daemons::check(self.cluster, std::slice::from_ref(&host)).await;
                if !matches!(verdicts[..], [Verdict::Refused(_)]) {
                    return host;
                }
            }
            sleep(backoff).await;
            backoff = MAX_BACKOFF.min(2 * backoff);
        }
    }
}
