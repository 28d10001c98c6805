//! Requests between agents, carried on gossip's connections.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use words::{Hash, NodeId};

use super::command::CallError;
use super::handle::Handle;
use crate::body::{RingId, SignedRangeGrant};
use crate::wire::{self, DecodeError};

/// A request from one agent to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Give me part of a ring.
    Space(SpaceRequest),
    /// Answer a call of the agent, in JSON.
    Command(Vec<u8>),
}

/// The response to a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    /// To [`Request::Space`]: range grants to the asker, with their ancestors.
    Space(Result<Vec<SignedRangeGrant>, SpaceRefusal>),
    /// To [`Request::Command`]: its result, in JSON.
    Command(Vec<u8>),
    /// The request was not understood: the asker is of another version.
    Unknown,
}

/// Asks an owner for part of a ring.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpaceRequest {
    /// The ring.
    pub ring: RingId,
    /// First and last index of what is wanted; half of the owner's largest free range otherwise.
    pub want: Option<(u128, u128)>,
    /// The asker's range grants of this ring from this owner: one that is not here got lost on its way, and is the
    /// answer. And range grants
    /// by which the owner has what it is asked for: it may not have heard of them yet.
    pub known: Vec<Hash>,
}

/// Why an owner grants no range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum SpaceRefusal {
    /// Nothing of what is wanted is free.
    #[error("no free range is left")]
    NothingFree,
    /// The owner has not heard of the network yet, or no more.
    #[error("the network is unknown to the owner")]
    UnknownRing,
    /// VNIs and subnets are for managers.
    #[error("VNIs and subnets are granted only to managers")]
    NotAManager,
    /// The owner could not keep the range grant on its disk.
    #[error("the owner could not write the range grant")]
    NotWritten,
    /// Two machines run with the identity of the owner or of the asker, or the owner does not know yet all that it has.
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

/// Asks one node.
///
/// # Errors
/// It does not answer within `deadline`, or not in a way that is understood.
pub async fn call(
    gossip: &Handle,
    to: NodeId,
    request: &Request,
    deadline: Duration,
) -> Result<Response, RpcError> {
    let answer = gossip.call(to, wire::encode(request).into(), deadline).await?;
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
    /// As it travels.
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
