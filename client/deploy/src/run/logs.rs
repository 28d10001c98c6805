//! `overlayd logs`: prints the logs of a project's containers on all hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use api::client::Client;
use api::error::Failure;
use api::names::check_project_name;
use tokio::time::{Instant, timeout};

use super::cluster::Cluster;
use super::fleet::{Fleet, is_down};
use super::follow::{Printer, follow};
use crate::advice::Advice;
use crate::concurrent::join_all;
use crate::host::lease::with_leases;
use crate::host::logs::{LogQuery, LogStream};
use crate::host::{Host, LogPosition, SshOptions};
use crate::model::{ReplicaSelector, ServiceName};
use crate::output::Output;

/// How long one host's earlier lines may keep `--follow` from the other hosts' lines, in all.
const BACKLOG_TIMEOUT: Duration = Duration::from_secs(10);

/// The options of [`logs`].
#[derive(Clone, Debug)]
pub struct LogOptions {
    /// How to reach the other hosts.
    pub ssh: SshOptions,
    /// The keys of the services to show, or the names of replicas. An empty list selects all.
    pub services: Vec<String>,
    /// Whether to keep printing new lines.
    pub follow: bool,
    /// How many earlier lines of each container to print. `None` prints all.
    pub tail: Option<u32>,
    /// The time of the earliest line to print.
    pub since: Option<SystemTime>,
    /// The time of the latest line to print.
    pub until: Option<SystemTime>,
    /// Whether to print each line's time.
    pub timestamps: bool,
    /// Whether to print the saved logs of removed containers instead.
    pub previous: bool,
}

/// Prints the lines in time order, each after its host. A host that fails causes only a warning.
///
/// # Errors
/// No reachable host has containers of the project or of a named service, or all such hosts fail.
pub async fn logs(
    client: &Client,
    project: &str,
    options: &LogOptions,
    output: Output<'_>,
) -> Result<(), Failure> {
    check_project_name(project)?;
    with_leases(output, print_logs(client, project, options, output)).await
}

async fn print_logs(
    client: &Client,
    project: &str,
    options: &LogOptions,
    output: Output<'_>,
) -> Result<(), Failure> {
    let cluster = Cluster::new(client, project, output);
    let fleet = Fleet::connect(&cluster, Some(&options.ssh)).await?;
    let warn = |failure: &Failure| output.warn(failure);
    for node in fleet.docker_nodes().filter(|node| !options.ssh.skipped.contains(&node.name)) {
        if is_down(node) {
            let absence = fleet.absence(&node.name);
            warn(&Failure::new(format!("{} is {absence}, so its logs are missing", node.name)));
        }
        fleet.unusable.get(&node.name).into_iter().for_each(warn);
    }
    let Sources { hosts, services, replicas } = find_logs(&cluster, &fleet, options).await?;
    let [since, until] = [options.since, options.until]
        .map(|time| time.map(|time| humantime::format_rfc3339_nanos(time).to_string()));
    let query = &LogQuery { services, replicas, tail: options.tail, since, until };
    let printer = Printer::new(output, project, options.timestamps);
    if options.follow {
        fleet.nodes.iter().for_each(|node| printer.make_room(&node.name));
    } else {
        hosts.iter().for_each(|host| printer.make_room(&host.name));
    }
    // Without a cursor, following would resume up to a second too early.
    let has_backlog = !options.follow || options.tail != Some(0);
    let streams = hosts.into_iter().filter(|_| has_backlog).map(async |host| {
        let stream =
            if options.previous { host.saved_logs(query).await } else { host.logs(query).await };
        stream.map_err(host.cannot("read the logs")).inspect_err(warn)
    });
    let limit = if options.follow { BACKLOG_TIMEOUT } else { Duration::MAX };
    let positions =
        merge(join_all(streams).await.into_iter().flatten(), limit, &printer, output).await;
    if options.follow {
        match follow(&cluster, fleet, &options.ssh, query, &printer, positions).await {}
    }
    if positions.values().any(|position| position.began.is_some()) {
        Ok(())
    } else {
        Err(Failure::new("no host returned its logs").hint("see the warnings above"))
    }
}

/// Where the requested logs are.
struct Sources<'a> {
    /// The hosts that have logs of the project.
    hosts: Vec<&'a Host>,
    /// The services that the arguments name, as the hosts spell them.
    services: Vec<String>,
    /// See [`LogQuery::replicas`].
    replicas: BTreeMap<String, Vec<ReplicaSelector>>,
}

async fn find_logs<'a>(
    cluster: &Cluster<'_>,
    fleet: &'a Fleet,
    options: &LogOptions,
) -> Result<Sources<'a>, Failure> {
    let listings = fleet.hosts.iter().map(async |host| {
        if options.previous {
            let saved = host.list_saved_logs().await?;
            let keys = Vec::from_iter(saved.iter().map(|log| log.key.clone()));
            return Ok((keys, Vec::new(), saved));
        }
        let containers = host.all_containers().await?;
        let keys = Vec::from_iter(containers.iter().map(|container| container.service.clone()));
        Ok::<_, Failure>((keys, containers, Vec::new()))
    });
    let mut hosts = Vec::new();
    let mut found = BTreeSet::new();
    let mut containers = Vec::new();
    let mut saved_logs = Vec::new();
    for (host, listing) in fleet.hosts.iter().zip(join_all(listings).await) {
        let (keys, listed, saved) =
            listing.inspect_err(|failure| cluster.output.warn(failure)).unwrap_or_default();
        if !keys.is_empty() {
            hosts.push(host);
        }
        found.extend(keys);
        containers.extend(listed);
        saved_logs.extend(saved);
    }
    if found.is_empty() {
        return Err(no_logs(cluster, options.services.first(), options.previous).await?);
    }
    let full_name = |key: &str| format!("{}_{}", cluster.project, ServiceName::new(key));
    let find_service = |text: &str| {
        let mut known = found.iter().map(|key| full_name(key));
        known.find(|name| *name == full_name(text) || name.eq_ignore_ascii_case(text))
    };
    let mut whole = BTreeSet::new();
    let mut replicas: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for text in &options.services {
        if found.iter().any(|key| key.eq_ignore_ascii_case(text)) {
            whole.insert(full_name(text));
            continue;
        }
        let parsed = ReplicaSelector::parse(text, find_service).filter(|(_, selector)| {
            containers.iter().any(|own| own.is_selected_by(selector))
                || saved_logs.iter().any(|log| log.is_selected_by(selector))
        });
        let Some((service, selector)) = parsed else {
            return Err(no_logs(cluster, Some(text), options.previous).await?);
        };
        replicas.entry(service).or_default().push(selector);
    }
    replicas.retain(|service, _| !whole.contains(service));
    found.retain(|key| whole.contains(&full_name(key)) || replicas.contains_key(&full_name(key)));
    Ok(Sources { hosts, services: Vec::from_iter(found), replicas })
}

/// Describes that the project, or its service or replica `missing`, has no logs.
async fn no_logs(
    cluster: &Cluster<'_>,
    missing: Option<&String>,
    are_saved: bool,
) -> Result<Failure, Failure> {
    let project = cluster.project;
    let (what, hint) = if !are_saved {
        let hint = format!(
            "`overlayd service ls` lists services as PROJECT_SERVICE, and `overlayd stack ps \
             {project}` their replicas"
        );
        ("containers", hint)
    } else {
        let state = cluster.retry(|| cluster.agent.project(project)).await?;
        let command = Advice::for_dialect(state.dialect).deploy_and_save;
        let hint = if state.releases.is_empty() {
            format!("deploy it with `{command}` to keep the logs of replaced containers")
        } else {
            "a log is saved when a deployment removes its container; omit --previous".to_owned()
        };
        ("saved logs", hint)
    };
    let service = missing.map(|name| format!("service {name} of ")).unwrap_or_default();
    let message = format!("{service}project {project} has no {what} on the reachable hosts");
    Ok(Failure::new(message).hint(hint))
}

/// Prints the hosts' lines in time order, and holds only one of each host. Returns how far each was
/// printed. A position has [`LogPosition::began`] only if its host's lines were complete.
/// Reading from a host ends once it has taken `limit`.
async fn merge(
    streams: impl Iterator<Item = LogStream<'_>>,
    limit: Duration,
    printer: &Printer<'_>,
    output: Output<'_>,
) -> BTreeMap<String, LogPosition> {
    let mut streams: Vec<_> = streams.map(|stream| (stream, LogPosition::default())).collect();
    let mut time_left = vec![limit; streams.len()];
    let mut unread = Vec::from_iter(0..streams.len());
    let mut heads = BTreeMap::new();
    loop {
        for index in unread.drain(..) {
            let (stream, position) = &mut streams[index];
            let began = Instant::now();
            let left = &mut time_left[index];
            let read = timeout(*left, stream.next_in_time()).await;
            *left = left.saturating_sub(began.elapsed());
            let Some(read) = read.ok().filter(|_| !left.is_zero()) else {
                let node = &stream.host.name;
                output.notice(&format!("{node} is slow, so its earlier lines follow out of order"));
                continue;
            };
            match read {
                Ok(Some(line)) => _ = heads.insert((line.time.clone(), index), line),
                Ok(None) => position.began = Some(stream.began),
                Err(error) => output.warn(&stream.host.cannot("read the logs")(error)),
            }
        }
        let Some(((_, index), line)) = heads.pop_first() else { break };
        let (stream, position) = &mut streams[index];
        position.advance(&line);
        printer.print(&stream.host.name, &line);
        unread.push(index);
    }
    streams.into_iter().map(|(stream, position)| (stream.host.name.clone(), position)).collect()
}
