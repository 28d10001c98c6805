//! `overlayd test`: checks DNS, reachability and the MTU between every pair of hosts, from real sandboxes.
//!
//! The manager creates a temporary network and asks each host to start a sandbox on it. Each host reports what its sandbox and
//! its agent reached. Removing the network then stops the sandboxes.
//!
//! The network is hidden from Docker. If a killed agent leaves it behind, the next test removes it.

pub mod probe;
mod runner;

use std::collections::BTreeSet;

use codes::ErrorCode;
use futures_util::future::join_all;
use gossip::{Body as _, ClusterState, Network, NetworkId, NetworkRemoval, NodeId};
use requests::names;

pub(crate) use runner::{ECHO, TRY, here};

use api::error::Failure;
use api::types::{NetworkRequest, Pair, TestRequest};

use crate::cluster::joined::Joined;
use crate::cluster::rpc;
use crate::networks;

/// Tests each ordered pair of hosts.
///
/// # Errors
/// This node is a worker, there are too few or too many hosts, or another test is running. Nothing is left behind.
pub(crate) async fn test(joined: &Joined, request: &TestRequest) -> Result<Vec<Pair>, Failure> {
    joined.require_manager("run connectivity tests")?;
    let hosts = hosts(&joined.state(), &request.nodes)?;
    let network = begin(joined).await?;
    let asked = hosts.iter().map(|host| of_one(joined, *host, network, &hosts));
    let pairs = join_all(asked).await.concat();
    joined.write(vec![NetworkRemoval { network }.draft()]).await?;
    rpc::until_seen(joined, |state| !state.networks.contains_key(&network)).await;
    Ok(pairs)
}

/// Whether a network is there for a test only.
pub(crate) fn is_test_network(network: &Network) -> bool {
    network.settings.name == NAME
}

fn hosts(state: &ClusterState, named: &[String]) -> Result<Vec<NodeId>, Failure> {
    let hosts: BTreeSet<NodeId> = match named {
        [] => state.nodes.keys().copied().collect(),
        named => {
            named.iter().map(|name| names::find_node(state, name)).collect::<Result<_, _>>()?
        }
    };
    match hosts.len() {
        0 | 1 => Err(Failure::bad_request(
            ErrorCode::NoPair,
            "a connectivity test needs at least two hosts",
        )
        .hint("overlayd node ls")),
        2..=MOST => {
            let mut hosts: Vec<_> = hosts.into_iter().collect();
            hosts.sort_by_key(|host| (state.node_name(*host), *host));
            Ok(hosts)
        }
        many => Err(Failure::bad_request(
            ErrorCode::TooManyPairs,
            format!(
                "{many} hosts make {} pairs; a test is limited to {MOST} hosts",
                many * (many - 1)
            ),
        )
        .hint("overlayd test NODE NODE …")),
    }
}

/// Creates the test network, and removes one that an earlier test left.
async fn begin(joined: &Joined) -> Result<NetworkId, Failure> {
    let state = joined.state();
    if let Some(before) = state.networks.values().find(|network| is_test_network(network)) {
        if state.endpoints.on(before.id).next().is_some() {
            return Err(Failure::conflict(
                ErrorCode::TestRunning,
                "another connectivity test is running",
            )
            .hint("try again in 30 s"));
        }
        joined.write(vec![NetworkRemoval { network: before.id }.draft()]).await?;
    }
    let request = NetworkRequest { name: NAME.into(), ..NetworkRequest::default() };
    let network = networks::create(joined.caller(), request).await?;
    network.id.parse().map_err(|error| Failure::internal(ErrorCode::Internal, &error))
}

/// One host's results for the other hosts, or the reason why it has none.
async fn of_one(joined: &Joined, host: NodeId, network: NetworkId, hosts: &[NodeId]) -> Vec<Pair> {
    let others: Vec<NodeId> = hosts.iter().filter(|other| **other != host).copied().collect();
    let found = match host == joined.id {
        true => here(joined, network, &others).await,
        // one that is off says nothing for longer than a test has to wait
        false => match ECHO.ask(joined, host, &()).await {
            Ok(()) => TRY.ask(joined, host, &(network, others.clone())).await,
            Err(refusal) => Err(refusal),
        },
    };
    let state = joined.state();
    found.unwrap_or_else(|refusal| {
        let wrong = refusal.to_string();
        let pair = |other: &NodeId| Pair {
            from: state.node_name(host),
            to: state.node_name(*other),
            wrong: Some(wrong.clone()),
            ..Pair::default()
        };
        others.iter().map(pair).collect()
    })
}

const NAME: &str = "overlayd-test";
/// The most hosts in one test. Each probes all others at once.
const MOST: usize = 64;
