//! The manager's side of the approval exchange: the join requests that wait for an operator.
//!
//! At most 32 requests wait at a time. An abandoned request frees its slot at once, but counts
//! against the rate limit for ten minutes, revealed or not. Otherwise an attacker could open any
//! number of requests and reveal only one that produces the wanted code. The limit is 256 requests
//! in ten minutes, of which 8 may come from one joiner's address and 32 from one relaying member.
//! So one source can neither guess often nor use up the limit.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::time::{Duration, Instant};

use types::{ClusterId, NodeId};

use crate::body::Role;
use crate::keys::NodeKey;
use crate::trust::admission_chain::AdmissionChain;
use crate::trust::applicant::Applicant;
use crate::trust::approval::{
    ApprovalRefusal, Challenge, Commitment, JoinCode, Reveal, RevealAccepted, Transcript,
};

/// The requests that one manager holds.
#[derive(Debug)]
pub struct PendingJoins {
    cluster: ClusterId,
    slots: BTreeMap<Commitment, Slot>,
}

/// Where a request comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// From the joiner itself.
    Joiner(IpAddr),
    /// From a member at this address, which relays for joiners.
    Member(IpAddr),
}

impl Source {
    /// The quota of requests from one source.
    fn share(self) -> usize {
        match self {
            Self::Joiner(_) => 8,
            Self::Member(_) => 32,
        }
    }

    fn site(self) -> IpAddr {
        let (Self::Joiner(address) | Self::Member(address)) = self;
        site(address)
    }
}

/// The unit of rate limiting: an IPv4 address, or an IPv6 /64, because one host may own a whole
/// /64.
pub(crate) fn site(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(v6) => Ipv6Addr::from_bits(v6.to_bits() >> 64 << 64).into(),
        v4 @ IpAddr::V4(_) => v4,
    }
}

#[derive(Debug)]
struct Slot {
    site: IpAddr,
    expires: Instant,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    /// Challenged with this nonce, not revealed.
    Open { manager_nonce: [u8; 32] },
    /// Revealed, and waiting for an operator.
    Pending { join: PendingJoin, code: JoinCode },
    /// The joiner has disconnected, or the request was relayed. The slot remains only to count
    /// against the rate limit.
    Abandoned,
}

impl Slot {
    fn pending(&self) -> Option<(&PendingJoin, JoinCode)> {
        match &self.stage {
            Stage::Pending { join, code } => Some((join, *code)),
            Stage::Open { .. } | Stage::Abandoned => None,
        }
    }

    fn into_pending(self) -> Option<PendingJoin> {
        match self.stage {
            Stage::Pending { join, .. } => Some(join),
            Stage::Open { .. } | Stage::Abandoned => None,
        }
    }
}

/// A join request that an operator may approve.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingJoin {
    /// Its commitment, by which the driver finds the joiner's connection.
    pub commitment: Commitment,
    /// The joining node.
    pub applicant: Applicant,
    /// The requested role.
    pub role: Role,
}

/// A request as it is displayed. It omits the code, which must come from the joiner's screen.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingSummary {
    /// The joining node.
    pub node: NodeId,
    /// Its name.
    pub name: String,
    /// The requested role.
    pub role: Role,
    /// When it expires.
    pub expires: Instant,
}

/// Why a join code does not identify exactly one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecideError {
    /// No pending request has the code.
    #[error("no pending join request on this manager has this code")]
    Unknown,
    /// Several pending requests have the code. All of them were dropped.
    #[error(
        "two pending join requests have the same code; both were rejected, and both nodes must join again"
    )]
    Ambiguous,
}

impl PendingJoins {
    /// The maximum number of requests that wait at a time.
    pub const MAX: usize = 32;
    /// The maximum number of unexpired requests, including abandoned ones.
    const MAX_COUNTED: usize = 256;
    /// The time after which a request expires.
    pub const LIFETIME: Duration = Duration::from_secs(600);

    /// An empty queue for `cluster`.
    pub fn new(cluster: ClusterId) -> Self {
        Self { cluster, slots: BTreeMap::new() }
    }

    /// Takes a commitment. `nonce` is random, and never used again; `manager` and `admission_chain`
    /// are this node's.
    ///
    /// # Errors
    /// A total or per-source limit is reached, or this commitment was seen before.
    pub fn commit(
        &mut self,
        now: Instant,
        from: Source,
        manager: &NodeKey,
        admission_chain: AdmissionChain,
        commitment: Commitment,
        nonce: [u8; 32],
    ) -> Result<Challenge, ApprovalRefusal> {
        let live = |slot: &&Slot| slot.expires > now && !matches!(slot.stage, Stage::Abandoned);
        if self.slots.values().filter(live).count() >= Self::MAX {
            return Err(ApprovalRefusal::TooMany);
        }
        self.count(now, from, commitment)?.stage = Stage::Open { manager_nonce: nonce };
        let signature = manager.sign(&Challenge::message(commitment, &nonce, self.cluster));
        Ok(Challenge { admission_chain, nonce, signature })
    }

    /// Counts a commitment that this node relays to a manager against the rate limit.
    ///
    /// # Errors
    /// A total or per-source limit is reached, or this commitment was seen before.
    pub fn pass_on(
        &mut self,
        now: Instant,
        from: Source,
        commitment: Commitment,
    ) -> Result<(), ApprovalRefusal> {
        self.count(now, from, commitment).map(drop)
    }

    fn count(
        &mut self,
        now: Instant,
        from: Source,
        commitment: Commitment,
    ) -> Result<&mut Slot, ApprovalRefusal> {
        self.slots.retain(|_, slot| slot.expires > now || slot.pending().is_some());
        if self.slots.get(&commitment).is_some_and(|slot| slot.expires > now) {
            return Err(ApprovalRefusal::NotOpen);
        }
        let site = from.site();
        let from_there = self.slots.values().filter(|slot| slot.site == site).count();
        if from_there >= from.share() || self.slots.len() >= Self::MAX_COUNTED {
            return Err(ApprovalRefusal::TooMany);
        }
        let slot = Slot { site, expires: now + Self::LIFETIME, stage: Stage::Abandoned };
        self.slots.remove(&commitment);
        Ok(self.slots.entry(commitment).or_insert(slot))
    }

    /// Accepts the single reveal of a commitment. The request can then be approved.
    ///
    /// # Errors
    /// The reveal matches no open commitment, or is invalid.
    pub fn reveal(
        &mut self,
        now: Instant,
        manager: &NodeKey,
        reveal: Reveal,
    ) -> Result<(PendingJoin, RevealAccepted), ApprovalRefusal> {
        let Reveal { applicant, role, nonce, signature } = reveal;
        let commitment = Commitment::to(&applicant, role, &nonce);
        let slot = self.slots.get_mut(&commitment).filter(|slot| slot.expires > now);
        let slot = slot.ok_or(ApprovalRefusal::NotOpen)?;
        let Stage::Open { manager_nonce } = slot.stage else {
            return Err(ApprovalRefusal::NotOpen);
        };
        let transcript = Transcript {
            cluster: self.cluster,
            manager: manager.public(),
            commitment,
            manager_nonce,
            applicant,
            role,
            nonce,
        };
        let applicant = &transcript.applicant;
        if Applicant::check_name(&applicant.name).is_err()
            || !applicant.key.verifies(&transcript.reveal_message(), &signature)
        {
            return Err(ApprovalRefusal::Invalid);
        }
        let join = PendingJoin { commitment, applicant: applicant.clone(), role };
        slot.stage = Stage::Pending { join: join.clone(), code: transcript.code() };
        let signature = manager.sign(&transcript.accept_message(&signature));
        Ok((join, RevealAccepted { signature }))
    }

    /// Removes and returns the request with this `code`, for the caller to approve or reject.
    ///
    /// # Errors
    /// No request has the code, or several do. In the second case all of those are dropped.
    pub fn decide(&mut self, now: Instant, code: JoinCode) -> Result<PendingJoin, DecideError> {
        let shows = |slot: &Slot| {
            slot.expires > now && slot.pending().is_some_and(|(_, shown)| shown == code)
        };
        let found = self.slots.iter().filter(|(_, slot)| shows(slot));
        let found: Vec<_> = found.map(|(commitment, _)| *commitment).collect();
        let taken: Vec<_> = found.iter().filter_map(|c| self.slots.remove(c)).collect();
        let mut joins = taken.into_iter().filter_map(Slot::into_pending);
        match (joins.next(), joins.next()) {
            (None, _) => Err(DecideError::Unknown),
            (Some(join), None) => Ok(join),
            (Some(_), Some(_)) => Err(DecideError::Ambiguous),
        }
    }

    /// Abandons a request whose joiner has disconnected. It counts against the rate limit until it
    /// expires.
    pub fn abandon(&mut self, commitment: Commitment) {
        if let Some(slot) = self.slots.get_mut(&commitment) {
            slot.stage = Stage::Abandoned;
        }
    }

    /// The requests that wait for an operator.
    pub fn waiting(&self, now: Instant) -> Vec<PendingSummary> {
        let live = self.slots.values().filter(|slot| slot.expires > now);
        let summary = |slot: &Slot| {
            let (join, _) = slot.pending()?;
            Some(PendingSummary {
                node: join.applicant.node(),
                name: join.applicant.name.clone(),
                role: join.role,
                expires: slot.expires,
            })
        };
        live.filter_map(summary).collect()
    }

    /// When the next request times out.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.slots.values().map(|slot| slot.expires).min()
    }

    /// Drops the expired requests. Returns those that were pending.
    pub fn handle_timeout(&mut self, now: Instant) -> Vec<PendingJoin> {
        let (over, held) =
            std::mem::take(&mut self.slots).into_iter().partition(|(_, slot)| slot.expires <= now);
        self.slots = held;
        let over: BTreeMap<Commitment, Slot> = over;
        over.into_values().filter_map(Slot::into_pending).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::genesis::{self, GenesisParams};
    use crate::hlc::Hlc;
    use crate::keys::SealKey;
    use crate::trust::joiner::{CommittedJoiner, ExchangeError, RevealedJoiner};

    struct Manager {
        key: NodeKey,
        admission_chain: AdmissionChain,
        pending: PendingJoins,
        nonces: u8,
    }

    impl Manager {
        fn new() -> Self {
            Self::from_seed([1; 32])
        }

        fn from_seed(seed: [u8; 32]) -> Self {
            let key = NodeKey::from_seed(seed);
            let recovery = NodeKey::from_seed([9; 32]).public();
            let params = GenesisParams::new("lab", recovery, [0; 32]);
            let (genesis, cluster) = genesis::create(params, &key, Hlc(1)).expect("a short name");
            let pending = PendingJoins::new(cluster);
            Self { key, admission_chain: AdmissionChain(vec![genesis]), pending, nonces: 0 }
        }

        fn commit(
            &mut self,
            now: Instant,
            commitment: Commitment,
        ) -> Result<Challenge, ApprovalRefusal> {
            self.nonces += 1;
            let admission_chain = self.admission_chain.clone();
            let from = Source::Joiner(IpAddr::from([192, 0, 2, self.nonces]));
            self.commit_from(now, from, admission_chain, commitment)
        }

        fn commit_from(
            &mut self,
            now: Instant,
            from: Source,
            admission_chain: AdmissionChain,
            commitment: Commitment,
        ) -> Result<Challenge, ApprovalRefusal> {
            let nonce = [self.nonces; 32];
            self.pending.commit(now, from, &self.key, admission_chain, commitment, nonce)
        }

        fn reveal(
            &mut self,
            now: Instant,
            reveal: Reveal,
        ) -> Result<(PendingJoin, RevealAccepted), ApprovalRefusal> {
            self.pending.reveal(now, &self.key, reveal)
        }
    }

    fn joiner(seed: u8) -> (NodeKey, CommittedJoiner) {
        let key = NodeKey::from_seed([seed; 32]);
        let seal = SealKey::from_bytes([seed; 32]);
        let applicant = Applicant::new(&key, &seal, "web1").expect("a plain name");
        let committed = CommittedJoiner::new(applicant, Role::Worker, [seed; 32]);
        (key, committed)
    }

    fn challenged(manager: &mut Manager, now: Instant, seed: u8) -> (RevealedJoiner, Reveal) {
        let (key, committed) = joiner(seed);
        let challenge = manager.commit(now, committed.commitment()).expect("room");
        committed.answer(&key, &challenge).expect("an honest manager")
    }

    #[test]
    fn both_sides_show_one_code_and_it_approves_its_joiner_only() {
        let (now, mut manager) = (Instant::now(), Manager::new());
        let mut codes = Vec::new();
        for seed in [2, 3] {
            let (awaiting, reveal) = challenged(&mut manager, now, seed);
            let (join, accepted) = manager.reveal(now, reveal).expect("committed");
            codes.push((awaiting.code(&accepted).expect("the manager's"), join));
        }
        assert_ne!(codes[0].0, codes[1].0);
        assert_eq!(manager.pending.waiting(now).len(), 2);
        for (code, join) in codes {
            assert_eq!(manager.pending.decide(now, code), Ok(join));
            assert_eq!(manager.pending.decide(now, code), Err(DecideError::Unknown));
        }
    }

    #[test]
    fn a_commitment_is_revealed_once_and_challenged_once() {
        let (now, mut manager) = (Instant::now(), Manager::new());
        let (_, committed) = joiner(2);
        let commitment = committed.commitment();
        let (_, reveal) = challenged(&mut manager, now, 2);
        assert_eq!(manager.commit(now, commitment), Err(ApprovalRefusal::NotOpen));
        assert!(manager.reveal(now, reveal.clone()).is_ok());
        assert_eq!(manager.reveal(now, reveal).unwrap_err(), ApprovalRefusal::NotOpen);
    }

    #[test]
    fn a_reveal_of_something_else_than_was_committed_is_refused() {
        let (now, mut manager) = (Instant::now(), Manager::new());
        let (_, reveal) = challenged(&mut manager, now, 2);
        let mut other = reveal.clone();
        other.role = Role::Manager;
        assert_eq!(manager.reveal(now, other).unwrap_err(), ApprovalRefusal::NotOpen);
        let mut forged = reveal.clone();
        forged.signature.0[0] ^= 1;
        assert_eq!(manager.reveal(now, forged).unwrap_err(), ApprovalRefusal::Invalid);
        assert!(manager.reveal(now, reveal).is_ok());
    }

    #[test]
    fn at_most_32_are_held_and_unrevealed_ones_count_until_their_time_is_over() {
        let (now, mut manager) = (Instant::now(), Manager::new());
        for seed in 0..PendingJoins::MAX as u8 {
            let (_, committed) = joiner(seed + 10);
            assert!(manager.commit(now, committed.commitment()).is_ok());
        }
        let (_, late) = joiner(2);
        let full = manager.commit(now, late.commitment());
        assert_eq!(full, Err(ApprovalRefusal::TooMany));

        let over = now + PendingJoins::LIFETIME;
        assert_eq!(manager.pending.poll_timeout(), Some(over));
        assert_eq!(manager.pending.handle_timeout(over), [], "none was revealed");
        assert!(manager.commit(over, late.commitment()).is_ok());
    }

    #[test]
    fn an_aborted_request_frees_its_slot_but_not_its_source_quota() {
        let (now, mut manager) = (Instant::now(), Manager::new());
        let non_member = Source::Joiner("2001:db8::1".parse().expect("an address"));
        let commitment = |n: u8| Commitment(types::Hash::of(&[&[n]]));
        let mut ask = |from, n| {
            let admission_chain = manager.admission_chain.clone();
            let asked = manager.commit_from(now, from, admission_chain, commitment(n)).is_ok();
            manager.pending.abandon(commitment(n));
            asked
        };
        assert_eq!((0..100).filter(|n| ask(non_member, *n)).count(), 8);
        let neighbour = Source::Joiner("2001:db8::2".parse().expect("an address"));
        assert!(!ask(neighbour, 100), "one host has a whole /64");
        // Abandoned requests free their slots, so more than `MAX` of them do not block the next
        // one.
        for n in 101..=101 + PendingJoins::MAX as u8 {
            assert!(ask(Source::Joiner([198, 51, 100, n].into()), n));
        }
        assert!(ask(Source::Member([198, 51, 100, 1].into()), 200));
    }

    #[test]
    fn a_request_times_out() {
        let (now, mut manager) = (Instant::now(), Manager::new());
        let (awaiting, reveal) = challenged(&mut manager, now, 2);
        let (join, accepted) = manager.reveal(now, reveal).expect("committed");
        let code = awaiting.code(&accepted).expect("the manager's");
        let over = now + PendingJoins::LIFETIME;
        assert_eq!(manager.pending.decide(over, code), Err(DecideError::Unknown));
        assert_eq!(manager.pending.handle_timeout(over), [join]);
        assert_eq!(manager.pending.poll_timeout(), None);
    }

    #[test]
    fn an_abandoned_request_cannot_be_approved_and_keeps_its_slot() {
        let (now, mut manager) = (Instant::now(), Manager::new());
        let (awaiting, reveal) = challenged(&mut manager, now, 2);
        let (join, accepted) = manager.reveal(now, reveal.clone()).expect("committed");
        let code = awaiting.code(&accepted).expect("the manager's");
        manager.pending.abandon(join.commitment);
        assert_eq!(manager.pending.decide(now, code), Err(DecideError::Unknown));
        assert_eq!(manager.reveal(now, reveal).unwrap_err(), ApprovalRefusal::NotOpen);
    }

    #[test]
    fn a_man_in_the_middle_gets_a_different_code() {
        // The attacker presents its own cluster to the joiner, and applies to the real manager with
        // its own keys.
        let (now, mut manager) = (Instant::now(), Manager::new());
        let mut middle = Manager::from_seed([5; 32]);
        middle.nonces = 100;
        let (victim, reveal) = challenged(&mut middle, now, 2);
        let (_, accepted) = middle.reveal(now, reveal).expect("committed");
        let shown = victim.code(&accepted).expect("the one in the middle signs");
        let (_, reveal) = challenged(&mut manager, now, 66);
        assert!(manager.reveal(now, reveal).is_ok());
        assert_eq!(manager.pending.decide(now, shown), Err(DecideError::Unknown));
    }

    #[test]
    fn a_forged_challenge_or_acceptance_stops_the_joiner() {
        let (now, mut manager) = (Instant::now(), Manager::new());
        let (key, committed) = joiner(2);
        let mut challenge = manager.commit(now, committed.commitment()).expect("room");
        challenge.nonce[0] ^= 1;
        let answer = committed.answer(&key, &challenge);
        assert!(matches!(answer, Err(ExchangeError::Forged)));

        let (awaiting, reveal) = challenged(&mut manager, now, 3);
        let (_, mut accepted) = manager.reveal(now, reveal).expect("committed");
        accepted.signature.0[0] ^= 1;
        assert!(matches!(awaiting.code(&accepted), Err(ExchangeError::Forged)));
    }
}
