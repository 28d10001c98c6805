//! `overlayd logs --follow`: follows each host, also after it was unavailable or has just joined.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::rc::Rc;
use std::time::Duration;

use api::types::Node;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::{sleep, timeout};

use super::cluster::Cluster;
use super::daemons::{self, Verdict};
use super::fleet::{Fleet, is_down};
use crate::host::link::Connector;
use crate::host::log_line::LogLine;
use crate::host::logs::LogQuery;
use crate::host::operation::HostOperation;
use crate::host::{Host, LogPosition, SshOptions};
use crate::output::Output;

const POLL: Duration = Duration::from_secs(2);
/// Failed logins are spaced out, because servers ban clients that make many.
const MAX_BACKOFF: Duration = Duration::from_secs(30);

/// Prints log lines behind a column of node names, which widens when a node joins.
pub(super) struct Printer<'a> {
    output: Output<'a>,
    project: &'a str,
    has_timestamps: bool,
    width: Cell<usize>,
}

impl<'a> Printer<'a> {
    pub(super) fn new(output: Output<'a>, project: &'a str, has_timestamps: bool) -> Self {
        Self { output, project, has_timestamps, width: Cell::new(0) }
    }

    pub(super) fn make_room(&self, node: &str) {
        self.width.set(self.width.get().max(node.len()));
    }

    pub(super) fn print(&self, node: &str, line @ LogLine { time, text, .. }: &LogLine) {
        let name = line.writer(self.project, node);
        let width = self.width.get();
        self.output.answer(&match time.as_ref().filter(|_| self.has_timestamps) {
            Some(time) => format!("{node:<width$} {name} | {time} {text}"),
            None => format!("{node:<width$} {name} | {text}"),
        });
    }
}

struct Follower<'a> {
    cluster: &'a Cluster<'a>,
    ssh: &'a SshOptions,
    query: &'a LogQuery,
    printer: &'a Printer<'a>,
    connector: Rc<Connector>,
    /// The members, as the agent last listed them.
    nodes: RefCell<Vec<Node>>,
}

/// Prints the lines after the nodes' `positions` as they arrive, until the command is stopped.
pub(super) async fn follow(
    cluster: &Cluster<'_>,
    fleet: Fleet,
    ssh: &SshOptions,
    query: &LogQuery,
    printer: &Printer<'_>,
    mut positions: BTreeMap<String, LogPosition>,
) -> ! {
    let Fleet { nodes, hosts, connector, .. } = fleet;
    let mut hosts: BTreeMap<_, _> =
        hosts.into_iter().map(|host| (host.name.clone(), host)).collect();
    let follower = Follower { cluster, ssh, query, printer, connector, nodes: nodes.into() };
    let mut followed = ssh.skipped.clone();
    let mut streams = FuturesUnordered::new();
    loop {
        let names: BTreeSet<_> =
            follower.nodes.borrow().iter().map(|node| node.name.clone()).collect();
        for name in names.into_iter().filter(|name| followed.insert(name.clone())) {
            printer.make_room(&name);
            let host = hosts.remove(&name);
            let position = positions.remove(&name);
            streams.push(follower.follow_node(name, host, position.unwrap_or_default()));
        }
        let list = async {
            sleep(POLL).await;
            timeout(MAX_BACKOFF, cluster.agent.nodes()).await
        };
        // cancel-safe: the streams live outside of the loop, and listing changes nothing
        tokio::select! {
            Some(never) = streams.next() => never,
            // The logs do not depend on the local agent, which may be restarting.
            listed = list => if let Ok(Ok(nodes)) = listed {
                follower.nodes.replace(nodes);
            }
        }
    }
}

impl Follower<'_> {
    async fn follow_node(
        &self,
        name: String,
        mut connected: Option<Host>,
        mut position: LogPosition,
    ) -> ! {
        let output = self.cluster.output;
        let is_missing = Cell::new(connected.is_none());
        loop {
            let host = match connected.take() {
                Some(host) => host,
                None => self.connect(&name).await,
            };
            let print = async {
                let mut stream = host.follow_logs(self.query, &position).await?;
                position.began.get_or_insert(stream.began);
                if is_missing.replace(false) {
                    output.notice(&format!("now following the logs of {name}"));
                }
                while let Some(line) = stream.next().await? {
                    if position.advance(&line) {
                        self.printer.print(&name, &line);
                    }
                }
                io::Result::Ok(())
            };
            let result = print.await;
            if !is_missing.replace(true) {
                let reason = result.err().map(|error| error.to_string());
                let reason = reason.unwrap_or_else(|| "its Docker has stopped".to_owned());
                output.explain(&format!(
                    "warning: the logs of {name} are interrupted, and resume when it is back: \
                     {reason}"
                ));
            }
            sleep(POLL).await;
            if host.shell.query(&HostOperation::Probe).await.is_ok() {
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
            let project = self.cluster.project;
            let ssh = self.ssh;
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
