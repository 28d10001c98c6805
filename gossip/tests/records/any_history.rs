//! Random histories of every record kind, honest or not, for comparing incremental derivation with
//! derivation from scratch.

use std::net::Ipv4Addr;

use gossip::service::{Drain, Health, PinnedNode, ServiceRemoval};
use gossip::{
    AdmissionMethod, Body, ClusterId, ClusterLevel, Draft, EndpointBody, EndpointId, Family, Fork,
    Hash, Hlc, HostNetworks, JoinToken, Kind, Lease, Level, LostUplinks, NameHolders, NetworkBody,
    Participation, ReclaimPromise, Reclamation, Record, Role, SealKey, Settings, TokenRevocation,
    TunnelKey,
};
use proptest::prelude::*;

use crate::support::three::{health, id, service};
use crate::support::{Writer, endpoint, network};

/// One write. The numbers choose among few values, so that records collide.
#[derive(Clone, Debug)]
pub(crate) struct Act {
    what: u8,
    by: usize,
    other: usize,
    object: u8,
    variant: u8,
    hlc: u64,
}

pub(crate) fn act() -> impl Strategy<Value = Act> {
    // Most writes come from the initial members.
    let by = prop_oneof![3 => 0..4_usize, 1 => 0..NODES];
    (0..64_u8, by, 0..NODES, 0..3_u8, 0..6_u8, 2..30_u64).prop_map(
        |(what, by, other, object, variant, hlc)| Act { what, by, other, object, variant, hlc },
    )
}

/// Two managers, two workers and some nodes that are not admitted yet. One of three networks
/// exists.
pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Writer>,
    id: ClusterId,
    networks: [NetworkBody; 3],
}

impl Cluster {
    pub(crate) fn new() -> Self {
        let (mut founder, id) = Writer::founder(1);
        let networks = [0, 1, 2].map(|nonce| network(&founder, nonce));
        founder.network(2, &networks[0], "app");
        founder.write(2, &JoinToken::new(id, [0; 32]).body(Role::Worker, 5, None).draft());
        let others: Vec<_> = (2..=NODES as u8).map(Writer::new).collect();
        founder.admit(3, &others[0], Role::Manager);
        founder.admit(5, &others[1], Role::Worker);
        founder.admit(9, &others[2], Role::Worker);
        Self { nodes: [founder].into_iter().chain(others).collect(), id, networks }
    }

    /// The records that `act` writes.
    pub(crate) fn write(&mut self, act: &Act) -> Vec<Record> {
        let Act { what, other, object, variant, hlc, .. } = *act;
        // Decisions mostly come from managers.
        let by = if what < 24 && variant < 5 { act.by % 2 } else { act.by };
        let target =
            Writer { records: self.nodes[other].records.clone(), ..Writer::new(other as u8 + 1) };
        let draft = self.draft(&Act { by, ..*act }, &target);
        let (token, network) = (self.token(0).public(), &self.networks[usize::from(object)]);
        let writer = &mut self.nodes[by];
        let known = writer.records.len();
        let seen = target.records.len().saturating_sub(usize::from(object));
        match what {
            0..3 => _ = writer.admit_via(hlc, &target, Role::Worker, AdmissionMethod::Token(token)),
            3..5 => _ = writer.admit(hlc, &target, Role::Worker),
            5 => _ = writer.admit(hlc, &target, Role::Manager),
            6 => _ = writer.end(Kind::Removal, hlc, &target, seen),
            7 => _ = writer.end(Kind::Demotion, hlc, &target, seen),
            8..10 => writer.network(hlc, network, ["app", "db"][usize::from(variant % 2)]),
            10 => writer.remove_network(hlc, network.id()),
            24..26 => _ = writer.facts(hlc, ["a", "b"][usize::from(variant % 2)]),
            // Simulate a restored disk: the writer reuses a log position, or starts a higher epoch.
            26 => {
                let at = (1 + u64::from(variant / 4), writer.version.max(1));
                return vec![writer.slip_in(at, hlc, &draft)];
            }
            _ => _ = writer.write(hlc, &draft),
        }
        writer.records[known..].to_vec()
    }

    fn token(&self, seed: u8) -> JoinToken {
        JoinToken::new(self.id, [seed; 32])
    }

    fn endpoint(&self, Act { by, object, variant, .. }: &Act) -> EndpointBody {
        let network = self.networks[usize::from(variant.saturating_sub(3))].id();
        let mut body = endpoint(*object, network, ["web", "WEB", "db"][usize::from(variant % 3)]);
        if *object == 0 {
            body.id = EndpointId::bound_to(self.nodes[2 + by % 2].id(), [0; 8]);
        }
        body.aliases.extend((*variant == 2).then(|| "web".to_owned()));
        body
    }

    fn draft(&self, act: &Act, other: &Writer) -> Draft {
        let Act { what, by, object, variant, hlc, .. } = *act;
        let (writer, revision) = (&self.nodes[by], u64::from(object));
        let network = self.networks[usize::from(object)].id();
        let endpoint = self.endpoint(act);
        let claims = endpoint.name_claim().into_iter().collect();
        let draft = match what {
            11..13 => NameHolders { claims, ..NameHolders::default() }.draft(),
            13 => NameHolders { replaced: claims, ..NameHolders::default() }.draft(),
            14..16 => {
                let mut body = service(variant % 2, "web", network);
                (body.since.name, body.requested_by) = (Some((Hlc(1), other.id())), other.id());
                body.draft()
            }
            16 => ServiceRemoval { service: id(object) }.draft(),
            17..19 => {
                Drain { node: other.id(), revision, draining: true, requested_by: writer.id() }
                    .draft()
            }
            19 if variant < 3 => self.token(object).body(Role::Worker, 5, None).draft(),
            19 => TokenRevocation { key: self.token(object).public() }.draft(),
            20 => Reclamation { grants: vec![other.grant(writer.id(), revision).grant] }.draft(),
            21 if variant < 3 => Settings { revision, ..Settings::default() }.draft(),
            21 => ClusterLevel { level: Level::CURRENT }.draft(),
            22 => {
                let (service, node) = ("web".to_owned(), Some(other.id()));
                PinnedNode { service, revision, node, others: Default::default() }.draft()
            }
            23 => {
                let kind = [7, 30, 900, 0x8000][usize::from(variant % 4)];
                Draft { kind, key: Vec::new(), value: Some(Vec::new()) }
            }
            26..29 => Participation { network }.draft(),
            29 => HostNetworks { routes: Vec::new(), resolvers: vec![Ipv4Addr::LOCALHOST.into()] }
                .draft(),
            30 if variant < 3 => Lease { seconds: hlc as u32 }.draft(),
            30 => TunnelKey { key: SealKey::from_bytes([object; 32]).public() }.draft(),
            31 => ReclaimPromise { removed: Hash::of(&[]), successor: other.id() }.draft(),
            32 => LostUplinks([(network, Family::V4)].into()).draft(),
            33..35 => {
                let signer = if variant == 0 { writer } else { other };
                let [first, second] =
                    [1, 2].map(|hlc| signer.slip_in((1, 1), hlc, &endpoint.draft()));
                let second = if variant == 1 { first.clone() } else { second };
                Fork { first, second, addresses: Vec::new() }.draft()
            }
            35..40 => {
                let mut grant = other.grant(self.nodes[0].id(), revision % 2);
                grant.signature.0[0] ^= u8::from(variant == 0);
                grant.draft()
            }
            40..47 => {
                health(&endpoint, [Health::Healthy, Health::Unhealthy][hlc as usize % 2]).draft()
            }
            _ => endpoint.draft(),
        };
        match hlc % 14 {
            0 => Draft { value: Some(vec![0xff]), ..draft },
            1 => Draft { key: vec![object; 16], ..draft },
            2..5 if draft.kind >= Kind::NodeFacts as u16 => Draft { value: None, ..draft },
            _ => draft,
        }
    }
}

const NODES: usize = 7;
