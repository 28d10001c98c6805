//! Fuzz target: the record envelope and the value of every record kind.
//!
//! A message is a kind (one byte) and a value of that kind, or 0 and a whole record.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::str::FromStr;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use serde::Serialize;
use types::spec::{
    AllowList, Exposed, External, HealthCheck, HealthGate, Party, Probe, Protocol, PublishedPort,
    Selector, ServiceSpec, SourceList, Weight,
};
use types::{EndpointId, Hash, MacAddr, NetworkId, NodeId, SealPublicKey, ServiceId};

use crate::body::*;
use crate::extension::Fields;
use crate::fork::Fork;
use crate::genesis::{self, GenesisParams};
use crate::hlc::Hlc;
use crate::keys::NodeKey;
use crate::level::{ClusterLevel, Level};
use crate::record::{Draft, Record, Stamp, unsigned};
use crate::settings::{Settings, WorkerPermissions};
use crate::wire;

/// A valid value and a valid record of every kind.
pub fn seeds() -> Vec<Vec<Vec<u8>>> {
    let both = |draft: Draft| {
        let kind = u8::try_from(draft.kind).expect("known kinds are below 256");
        let record = [&[ENVELOPE][..], record_of(&draft).bytes()].concat();
        [vec![record], vec![[vec![kind], draft.value.unwrap_or_default()].concat()]]
    };
    drafts().into_iter().flat_map(both).collect()
}

/// Decodes the messages, and returns whether all are valid.
///
/// # Panics
/// A decoded value changes when it is encoded and decoded again.
pub fn run(messages: &[Vec<u8>]) -> bool {
    messages.iter().all(|message| match message.split_first() {
        Some((&ENVELOPE, bytes)) => envelope(bytes),
        Some((&kind, value)) if value.len() <= Record::MAX_VALUE => {
            body(&record_with(kind.into(), value.to_vec()))
        }
        _ => false,
    })
}

fn envelope(bytes: &[u8]) -> bool {
    let Ok(record) = Record::parse(bytes.to_vec().into()) else { return false };
    let value = (!record.tombstone).then(|| record.value().to_vec());
    let draft = Draft { kind: record.kind, key: record.key().to_vec(), value };
    let stamp = Stamp { epoch: record.epoch, version: record.version, hlc: record.hlc };
    let mut again = unsigned(record.origin, stamp, &draft).expect("a parsed record fits");
    again[LIVE_ROOT_AT..][..32].copy_from_slice(record.live_root().as_bytes());
    // The parser ignores unknown flags, so copy them from the input before comparing.
    again[FLAGS_AT] |= bytes[FLAGS_AT] & !1;
    assert_eq!(again, bytes[..bytes.len() - SIGNATURE.len()]);
    let relayed = wire::decode::<Record, { 2 * Record::MAX_LEN }>(&wire::encode(&record));
    assert_eq!(relayed.expect("a relayed record parses").bytes(), bytes);
    record.tombstone || body(&record)
}

fn body(record: &Record) -> bool {
    let Some(kind) = Kind::from_u16(record.kind) else { return false };
    if kind == Kind::Service {
        // Every node validates the services that it receives.
        let _ = ServiceBody::decode(record).map(|service| service.check());
    }
    with_body_type!(kind, round_trip(record), else envelope(record.value()))
}

/// A manager that rewrites a value must not change its meaning, its key or its unknown fields.
fn round_trip<B: Body + PartialEq + Debug>(record: &Record) -> bool {
    let Ok(body) = B::decode(record) else { return false };
    let unknown = B::unknown_fields(record).cloned().unwrap_or_default();
    let draft = body.draft_with(unknown.clone());
    let rewritten = record_of(&draft);
    let again = B::decode(&rewritten).expect("an encoded value decodes");
    assert_eq!(again, body);
    assert_eq!(B::unknown_fields(&rewritten), B::unknown_fields(record));
    assert_eq!(again.draft_with(unknown), draft);
    true
}

/// A record with an invalid signature: decoders do not verify it, and signing is slow.
fn record_of(draft: &Draft) -> Record {
    let stamp = Stamp { epoch: 1, version: 2, hlc: Hlc(3) };
    let mut bytes = unsigned(NODE, stamp, draft).expect("the key and the value fit");
    bytes.extend(SIGNATURE);
    Record::parse(bytes.into()).expect("an encoded record parses")
}

fn record_with(kind: u16, value: Vec<u8>) -> Record {
    record_of(&Draft { kind, key: Vec::new(), value: Some(value) })
}

/// Builds a value from the fields of its core, in order, so that the seeds still compile when a
/// kind gains an optional field.
fn from_fields<B: Body>(fields: impl Serialize) -> B {
    B::decode(&record_with(B::KIND as u16, wire::encode(&fields))).expect("the fields of the kind")
}

fn draft<B: Body>(fields: impl Serialize) -> Draft {
    from_fields::<B>(fields).draft()
}

fn parse<T: FromStr<Err: Debug>>(text: &str) -> T {
    text.parse().expect("a valid literal")
}

/// At least one draft of every kind.
pub(super) fn drafts() -> Vec<Draft> {
    let key = NodeKey::from_seed([1; 32]);
    let public = key.public();
    let hash = Hash::of(&[]);
    let params = GenesisParams::new("lab", public, [2; 32]);
    let (genesis, _) = genesis::create(params, &key, Hlc(1)).expect("a valid name");
    let mut removal: Removal = from_fields((NODE, Some((1u64, 2u64, hash)), Some(hash)));
    removal.tips = Some(vec![hash]);
    let grant = (RingId::Addresses4(NETWORK), 1u128, 99u128, NODE, NODE, Some(hash), 1u64, 2u64);
    let address: SocketAddr = parse("192.0.2.1:7947");
    let mut facts: NodeFacts = from_fields(("host", address, SealPublicKey([3; 32]), "0.1.0"));
    facts.others = vec![parse("[2001:db8::1]:7947")];
    facts.level = Some(Level::CURRENT);
    let mut settings: Settings = from_fields((1u64, WorkerPermissions::default()));
    settings.encrypted = true;
    let lease = record_of(&draft::<Lease>(60u32));
    let mut drafts = vec![
        Genesis::decode(&genesis).expect("a genesis").draft(),
        draft::<Admission>((public, Role::Worker, AdmissionMethod::Token(public), Some(hash))),
        removal.draft(),
        Draft { kind: Kind::Demotion as u16, ..removal.draft() },
        draft::<SignedRangeGrant>((grant, key.sign(b"grant"))),
        facts.draft(),
        draft::<Fork>((&lease, record_of(&facts.draft()), vec![address.ip()])),
        draft::<HostNetworks>((vec![parse::<IpNet>("192.0.2.0/24")], vec![address.ip()])),
        draft::<ReclaimPromise>((hash, NODE)),
        draft::<Lease>(60u32),
        draft::<TunnelKey>(SealPublicKey([4; 32])),
        LostUplinks([(NETWORK, Family::V4)].into()).draft(),
        FailedProbes([((NETWORK, address), ProbeFailure::Refused)].into()).draft(),
        FloatingClaims([((ENDPOINT, address.ip()), 1)].into()).draft(),
        FailoverReport {
            is_docker_down: true,
            standbys: [("0123456789ab".into(), StandbyState::Idle)].into(),
            tasks: [("123456789abc".into(), TaskState::Completed)].into(),
            ..FailoverReport::default()
        }
        .draft(),
        draft::<TokenBody>((public, Role::Manager, 1u64 << 40, Some(3u32))),
        draft::<TokenRevocation>(public),
        draft::<Drain>((NODE, 1u64, true, NODE)),
        settings.draft_with(Fields::one(100, &"optional")),
        draft::<ClusterLevel>(Level::CURRENT),
        draft::<crate::TrustSetting>((1u64, true, vec![parse::<IpNet>("192.0.2.0/24")])),
        draft::<NameHolders>((vec![hash], vec![hash])),
        Draft {
            kind: Kind::Preserved as u16,
            key: Vec::new(),
            value: Some(lease.bytes().to_vec()),
        },
        draft::<Reclamation>(vec![grant]),
        Retirement { nodes: [(Some(public), [NODE].into())].into(), ..Default::default() }.draft(),
        draft::<RetirementAck>(hash),
        draft::<RingBase>((RingId::Vnis, 1u64, NODE, vec![(2u128, 3u128)])),
        draft::<Manifest>(vec![hash]),
    ];
    drafts.extend(network_drafts());
    drafts.extend(service_drafts());
    drafts
}

fn network_drafts() -> Vec<Draft> {
    let subnets = (Some(parse::<Ipv4Net>("10.0.0.0/24")), Some(parse::<Ipv6Net>("fd00::/64")));
    let plain: NetworkBody =
        from_fields((NODE, "overlay", subnets, 4_096u32, true, false, [5u8; 16]));
    let mut planned = plain.clone();
    planned.mode = "bridge".into();
    planned.plan.gateways.insert(parse("10.0.0.1"));
    planned.plan.ranges.insert(parse("10.0.0.128/25"));
    planned.plan.aux.insert("router".into(), parse("fd00::2"));
    let mut settings = NetworkSettings::new(NETWORK, "app", NODE);
    settings.labels = labels();
    settings.mtu = Some(1_400);
    settings.isolated = true;
    settings.parents.by_node.insert("host".into(), "eth1".into());
    settings.routes.insert(parse("198.51.100.0/24"), "vpn".into());
    settings.egress.push(NODE);
    settings.allow_to = AllowList::parse(["*.example:443", "[fd00::/8]:53-54/udp"]).ok();
    let policy = PolicyBody::new(NETWORK, Party::Everyone, Party::Everyone, [].into());
    let addresses = (Some(parse::<Ipv4Addr>("10.0.0.2")), Some(parse::<Ipv6Addr>("fd00::3")));
    let names = (Some("web-1"), vec!["www"]);
    let mac = MacAddr([2; 6]);
    let ports = vec![PublishedPort::new(80, 8080)];
    let parties = (Party::Everyone, Party::Labelled("tier".into(), "db".into()));
    vec![
        plain.draft(),
        planned.draft(),
        settings.draft(),
        draft::<NetworkEncryption>(NETWORK),
        draft::<NetworkRemoval>(NETWORK),
        draft::<Participation>(NETWORK),
        draft::<EndpointBody>((
            ENDPOINT,
            NETWORK,
            names,
            mac,
            addresses,
            labels(),
            Some("web"),
            ports,
        )),
        draft::<PolicyBody>((NETWORK, parties, vec![EXPOSED], 1u64, true)),
        PolicyBody { allow_to: settings.allow_to, ..policy.clone() }.draft(),
        PolicyBody { sources: SourceList::parse(["fd00::/8"]).ok(), ..policy }.draft(),
    ]
}

fn service_drafts() -> Vec<Draft> {
    let mut spec = ServiceSpec::new("web");
    spec.labels = labels();
    spec.select = vec![Selector::labels(labels())];
    spec.ports = vec![PublishedPort::new(80, 8080), PublishedPort::new(443, 8443)];
    spec.ports[1].host_ip = Some(parse::<IpAddr>("192.0.2.1"));
    spec.expose.insert(EXPOSED);
    spec.weights.push(Weight { backends: Selector::name("web-1"), weight: 2 });
    spec.health = HealthGate::Check(HealthCheck {
        probe: Probe::Http { port: 80, path: "/up".into(), host: None },
        interval_ms: 30_000,
        timeout_ms: 1_000,
        retries: 3,
        start_period_ms: 0,
        start_interval_ms: 5_000,
    });
    let networks = vec![(NETWORK, Some(parse::<Ipv4Addr>("10.0.0.9")), None::<()>, vec!["www"])];
    let plain: ServiceBody =
        from_fields((SERVICE, 1u64, NODE, spec, networks, vec![NODE], PriorClaims::default()));
    let mut extended = plain.clone();
    extended.since.knew = Some(vec![(Hlc(7), NODE)]);
    extended.since.checked = Some((Hlc(8), NODE));
    extended.spec.allow_from = Some([Party::Named("proxy".into())].into());
    extended.spec.one_replica = true;
    extended.spec.allow_to = AllowList::parse(["db.example:5432"]).ok();
    extended.spec.sources = SourceList::parse(["192.0.2.0/24"]).ok();
    extended.spec.port_sources.insert(SourceList::default(), [1].into());
    extended.spec.external.insert(External { host: "db.example".into(), port: 5432 });
    vec![
        plain.draft(),
        extended.draft(),
        draft::<ServiceRemoval>(SERVICE),
        draft::<EndpointHealth>((ENDPOINT, Health::Unhealthy, true, 1u64 << 40, "refused")),
        draft::<PinnedNode>(("web", 1u64, Some(NODE), BTreeSet::from([NODE]))),
        draft::<NodeLabels>((NODE, 1u64, labels())),
        Project { releases: [(1, "ab".into())].into(), ..Project::default() }.draft(),
        RunHistory { runs: vec![Default::default()], ..RunHistory::default() }.draft(),
        Retirement { revisions: [([1; 16], 2)].into(), ..Default::default() }.draft(),
        Deployment { nodes: [(NODE, 2)].into(), ..Deployment::default() }.draft(),
    ]
}

fn labels() -> BTreeMap<String, String> {
    [("tier".into(), "front".into())].into()
}

const ENVELOPE: u8 = 0;
const FLAGS_AT: usize = 43;
const LIVE_ROOT_AT: usize = 44;
const SIGNATURE: [u8; 64] = [0; 64];
const NODE: NodeId = NodeId::from_bytes([0x11; 16]);
const NETWORK: NetworkId = NetworkId::from_bytes([0x22; 16]);
const ENDPOINT: EndpointId = EndpointId::from_bytes([0x33; 16]);
const SERVICE: ServiceId = ServiceId::from_bytes([0x44; 16]);
const EXPOSED: Exposed = Exposed { first: 9_000, last: 9_001, protocol: Protocol::Udp };
