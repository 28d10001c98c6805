//! Requests between agents, carried on gossip's connections.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use types::{Hash, NodeId};

use super::command::CallError;
use super::handle::Handle;
use super::hello::{DIAL, SLOW_DIAL};
use crate::body::{RingId, SignedRangeGrant};
use crate::wire::{self, DecodeError};

/// A request from one agent to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Requests a range of a ring.
    Space(SpaceRequest),
    /// An agent call, in JSON.
    Command(Vec<u8>),
}

/// The response to a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    /// To [`Request::Space`]: range grants to the requester, with their ancestors.
    Space(Result<Vec<SignedRangeGrant>, SpaceRefusal>),
    /// To [`Request::Command`]: its result, in JSON.
    Command(Vec<u8>),
    /// The request was not understood, because the requester runs another version.
    Unknown,
}

/// Asks an owner for part of a ring.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpaceRequest {
    /// The ring.
    pub ring: RingId,
    /// The first and last requested index. `None` requests half of the owner's largest free range.
    pub want: Option<(u128, u128)>,
    /// The grants in this ring that the requester has from this owner. The owner treats an unlisted
    /// grant as lost, and returns it again. Also lists the grants that give the owner the requested
    /// range, because the owner may not have received them yet.
    pub known: Vec<Hash>,
}

/// Why an owner grants no range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum SpaceRefusal {
    /// No requested index is free.
    #[error("no free range is left")]
    NothingFree,
    /// The network is unknown to the owner, or was removed.
    #[error("the network is unknown to the owner")]
    UnknownRing,
    /// Only managers may request VNIs and subnets.
    #[error("VNIs and subnets are granted only to managers")]
    NotAManager,
    /// The owner could not write the range grant to its disk.
    #[error("the owner could not write the range grant")]
    NotWritten,
    /// The identity of the owner or the requester runs on two machines, or the owner's log is not
    /// confirmed yet.
    #[error(
        "no ranges are granted while either node's identity is duplicated or its log is unconfirmed"
    )]
    Fenced,
}

/// Why a call returned no usable response.
#[derive(Debug, thiserror::Error)]
pub enum RpcError {
    /// The node cannot be reached, or does not answer in time.
    #[error("the call failed")]
    Call(#[from] CallError),
    /// The answer does not decode.
    #[error("cannot decode the response")]
    Decode(#[from] DecodeError),
}

/// Sends one request to another node's agent, and waits for the response.
///
/// # Errors
/// No response arrives within `deadline`, or it cannot be decoded.
pub async fn call(
    gossip: &Handle,
    to: NodeId,
    request: &Request,
    deadline: Duration,
) -> Result<Response, RpcError> {
    // All nodes may ask one owner for space at once. Other calls have a long deadline only for their
    // work, and must soon move on from an unreachable node.
    let dial_timeout = match request {
        Request::Space(_) => (deadline / 2).clamp(DIAL, SLOW_DIAL),
        Request::Command(_) => DIAL,
    };
    let request = wire::encode(request).into();
    let answer = gossip.call_with_dial_timeout(to, request, deadline, dial_timeout).await?;
    Ok(wire::decode::<_, MAX_LEN>(&answer)?)
}

impl Request {
    /// Reads a request.
    ///
    /// # Errors
    /// Not a request of this version.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        wire::decode::<_, MAX_LEN>(bytes)
    }
}

impl Response {
    /// Encodes the response.
    pub fn encode(&self) -> Bytes {
        wire::encode(self).into()
    }
}

/// Longest request or answer, in bytes.
pub const MAX_LEN: usize = 1024 * 1024;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_and_answers_round_trip() {
        let ring = RingId::Vnis;
        let known = vec![Hash::from_bytes([7; 32])];
        let request = Request::Space(SpaceRequest { ring, want: Some((0, u128::MAX)), known });
        let bytes = wire::encode(&request);
        assert_eq!(Request::decode(&bytes).expect("our own"), request);
        assert!(Request::decode(&bytes[..bytes.len() - 1]).is_err());
        let answer = Response::Space(Err(SpaceRefusal::NothingFree));
        let again: Response = wire::decode::<_, MAX_LEN>(&answer.encode()).expect("our own");
        assert_eq!(again, answer);
    }
}
