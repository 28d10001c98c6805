//! `overlayd test`: every pair of hosts, tried as workloads use them.
//!
//! ```text
//!   the manager that is asked -- makes a network for the time ------------------> all hosts
//!                             -- asks them -----> each starts a sandbox on it, as `overlayd run` does
//!                             <------------------ what that reached, and how its agent reaches the others
//!                             -- removes the network --> the sandboxes end
//! ```
//! The network is not shown to Docker. One that a killed agent has left is removed by the next test.

pub mod probe;
mod runner;

use std::collections::BTreeSet;

use futures_util::future::join_all;
use gossip::{Body as _, ClusterState, Network, NetworkId, NetworkRemoval, NodeId};
use requests::names;

pub(crate) use runner::{ECHO, TRY, here};

use api::error::Failure;
use api::types::{NetworkRequest, Pair, TestRequest};

use crate::cluster::joined::Joined;
use crate::cluster::rpc;
use crate::networks;

/// Tries each way between hosts.
///
/// # Errors
/// A worker is asked, there are no two hosts, too many, or another test is going on. Nothing is left behind.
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
        0 | 1 => {
            Err(Failure::bad_request("no_pair", "a connectivity test needs at least two hosts")
                .hint("overlayd node ls"))
        }
        2..=MOST => {
            let mut hosts: Vec<_> = hosts.into_iter().collect();
            hosts.sort_by_key(|host| (state.node_name(*host), *host));
            Ok(hosts)
        }
        many => Err(Failure::bad_request(
            "too_many_pairs",
            format!(
                "{many} hosts make {} pairs; a test is limited to {MOST} hosts",
                many * (many - 1)
            ),
        )
        .hint("overlayd test NODE NODE …")),
    }
}

/// Makes the network, in place of one that was left behind.
async fn begin(joined: &Joined) -> Result<NetworkId, Failure> {
    let state = joined.state();
    if let Some(before) = state.networks.values().find(|network| is_test_network(network)) {
        if state.endpoints.on(before.id).next().is_some() {
            return Err(Failure::conflict("test_running", "another connectivity test is running")
                .hint("try again in 30 s"));
        }
        joined.write(vec![NetworkRemoval { network: before.id }.draft()]).await?;
    }
    let request = NetworkRequest { name: NAME.into(), ..NetworkRequest::default() };
    let network = networks::create(joined.caller(), request).await?;
    network.id.parse().map_err(|error| Failure::internal("internal", &error))
}

/// What one host finds of the others, or why it does not say.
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
/// Hosts that are tried at a time: each asks all others at once.
const MOST: usize = 64;
