//! Reconnects members that lost each other, for example because all hosts restarted with new
//! addresses.
//!
//! An isolated node resolves its peers' host names and the names in its configuration. An operator
//! can also give an address. Dialling any address is safe, because a peer must prove its membership
//! with its key.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use api::error::Failure;
use api::types::{JoinProgress, JoinRequest};
use codes::ErrorCode;
use gossip::net::DialError;
use gossip::{ClusterState, MemberState, Members, NodeId};
use tokio::sync::mpsc;
use tracing::{debug, info};

use crate::cluster::joined::Joined;
use crate::host::resolve::resolve;

/// Resolves and dials peer names while no peer responds, for the life of a membership. `configured`
/// holds the names from `--join`.
pub(crate) async fn run(joined: Arc<Joined>, configured: Vec<String>) -> anyhow::Result<()> {
    let mut members = joined.gossip.members();
    // The loop exits when gossip stops. The gossip task reports the cause.
    while members.wait_for(|members| is_alone(members)).await.is_ok() {
        let mut pause = FIRST;
        while is_alone(&members.borrow()) {
            tokio::time::sleep(pause).await;
            pause = (2 * pause).min(LAST);
            for name in names(&configured, &joined.state(), joined.id) {
                if let Some(node) = find(&joined, &name).await {
                    info!(%name, node = %node.short(), "reconnected to a member by its host name");
                    break;
                }
            }
        }
    }
    Ok(())
}

/// Dials `name`, and returns its node id if it is a member.
async fn find(joined: &Joined, name: &str) -> Option<NodeId> {
    let family = joined.state().genesis.underlay;
    let address = resolve(name, Some(family)).await.ok()?;
    let found = joined.gossip.meet(address).await;
    found
        .inspect_err(|error| debug!(%name, %address, %error, "no member responded at this address"))
        .ok()
}

/// Whether the cluster has other members and none of them responds.
fn is_alone(members: &Members) -> bool {
    !members.0.is_empty() && members.0.values().all(|member| member.state != MemberState::Alive)
}

/// The host names to try. Members choose their own names, so the list is capped.
fn names(configured: &[String], state: &ClusterState, this: NodeId) -> BTreeSet<String> {
    let others = state.nodes.values().filter(|node| node.id != this);
    let named = others.filter_map(|node| {
        let facts = node.facts.as_ref()?;
        Some(format!("{}:{}", facts.name, facts.advertise.port()))
    });
    configured.iter().cloned().chain(named).take(MAX_NAMES).collect()
}

/// `overlayd join` on a member: tries to reconnect through each given peer in turn.
pub(crate) async fn at_peers(
    joined: Arc<Joined>,
    request: &JoinRequest,
    progress: &mpsc::Sender<JoinProgress>,
) -> Result<Arc<Joined>, Failure> {
    let name = joined.state().genesis.name.clone();
    let own = format!("this host already belongs to cluster {name}");
    let family = joined.state().genesis.underlay;
    let mut last = None;
    for peer in &request.peers {
        // A slow client misses this progress line.
        let _ = progress.try_send(JoinProgress::Contacting { peer: peer.clone() });
        let refusal = match resolve(peer, Some(family)).await {
            Ok(address) => match joined.gossip.meet(address).await {
                Ok(_) => return Ok(joined),
                Err(error @ DialError::OtherCluster { .. }) => {
                    return Err(Failure::conflict(ErrorCode::AlreadyJoined, own)
                        .because(&error)
                        .hint("run overlayd node leave first to join another cluster"));
                }
                Err(error) => Failure::unavailable(ErrorCode::NoMember, error),
            },
            Err(error) => Failure::unavailable(ErrorCode::UnknownPeer, error),
        };
        let error = refusal.to_string();
        let _ = progress.try_send(JoinProgress::PeerFailed { peer: peer.clone(), error });
        last = Some(refusal);
    }
    let message =
        format!("{own}, and no member of that cluster responded at {}", request.peers.join(", "));
    let refusal = Failure::conflict(ErrorCode::AlreadyJoined, message).hint(
        "give the current address of another member, or leave the cluster with overlayd node leave",
    );
    Err(match &last {
        Some(last) => refusal.because(last),
        None => refusal,
    })
}

/// The first retry delay. It is short, for hosts that boot together.
const FIRST: Duration = Duration::from_secs(3);
const LAST: Duration = Duration::from_secs(60);
const MAX_NAMES: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;
    use desired::testing::{Cluster, member};

    #[test]
    fn a_node_is_alone_when_others_are_known_and_none_answers() {
        let cluster = Cluster::new(3);
        let members = |states: &[MemberState]| {
            let states = states.iter().enumerate();
            Members(states.map(|(n, state)| (cluster.node(n + 1), member(*state))).collect())
        };
        assert!(!is_alone(&members(&[])));
        assert!(is_alone(&members(&[MemberState::Down, MemberState::Unknown])));
        assert!(!is_alone(&members(&[MemberState::Down, MemberState::Alive])));
    }

    #[test]
    fn others_are_looked_for_by_their_names_and_ports() {
        let cluster = Cluster::new(2);
        let found = names(&["seed.example".into()], &cluster.state, cluster.node(0));
        assert_eq!(found, ["host1:7947".to_owned(), "seed.example".to_owned()].into());
    }
}
