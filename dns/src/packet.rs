//! Decodes a sandbox's DNS query and encodes the reply (RFC 1035, section 4; EDNS: RFC 6891).
//!
//! Only stub resolver queries are supported: a standard query with one question of class IN and an
//! optional OPT record. Other queries get an error code. Responses are ignored, so that two servers
//! cannot be made to answer each other in a loop.

use hickory_proto::op::{
    Edns, Message, MessageType, OpCode, Query, ResponseCode, emit_message_parts,
};
use hickory_proto::rr::rdata::opt::{EdnsCode, EdnsOption};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::BinEncoder;

use crate::answer::{Resolution, additional, answer};
use crate::zone::Zones;

/// The transport of a query, which limits the size of the reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// UDP: the reply is limited to the client's EDNS size, and to 4096 bytes.
    Udp,
    /// TCP: each message has a 16-bit length prefix.
    Tcp,
}

/// The action to take for a received message.
#[derive(Debug)]
pub enum Reaction {
    /// Drop it, because it is not a query.
    Ignore,
    /// Send this reply.
    Reply(Vec<u8>),
    /// Forward the query, then reply with [`Request::reply`].
    Forward(Request),
}

/// The name in a query's question. `None` if [`react`] would ignore the message, or reject it with
/// FORMERR or NOTIMP.
#[cfg(feature = "server")]
pub(crate) fn queried_name(packet: &[u8]) -> Option<Name> {
    let head = Head::read(packet).filter(|_| reject_compressed_question(packet).is_none())?;
    Some(Request::read(&head, packet, Transport::Udp).ok()?.question().name().clone())
}

/// Decides how to handle a message from `sandbox`.
pub fn react(zones: &Zones, sandbox: &str, packet: &[u8], transport: Transport) -> Reaction {
    let Some(head) = Head::read(packet) else { return Reaction::Ignore };
    if let Some(reply) = reject_compressed_question(packet) {
        return Reaction::Reply(reply);
    }
    let mut request = match Request::read(&head, packet, transport) {
        Ok(request) => request,
        Err(code) => return Reaction::Reply(head.reply(code)),
    };
    if request.edns_version > 0 {
        return Reaction::Reply(request.reply(Outcome::code(ResponseCode::BADVERS)));
    }
    if request.question().query_class() != DNSClass::IN {
        return Reaction::Reply(request.reply(Outcome::code(ResponseCode::Refused)));
    }
    let resolution =
        answer(zones, sandbox, request.question().name(), request.question().query_type());
    let fixed = usize::from(matches!(resolution, Resolution::OwnFirst(_)));
    let outcome = match resolution {
        Resolution::Found(mut found) | Resolution::OwnFirst(mut found) => {
            // Clients prefer the first address, so rotate the records.
            let rotating = &mut found[fixed..];
            let turn = usize::from(request.id).checked_rem(rotating.len()).unwrap_or(0);
            rotating.rotate_left(turn);
            let beside = additional(zones, sandbox, &found);
            request.ours(found, beside, zones.ttl)
        }
        Resolution::Missing => Outcome::code(ResponseCode::NXDomain),
        Resolution::Refused => Outcome::code(ResponseCode::Refused),
        Resolution::Unavailable => Outcome::code(ResponseCode::ServFail),
        Resolution::Elsewhere => return Reaction::Forward(request),
    };
    Reaction::Reply(request.reply(outcome))
}

/// Returns a FORMERR reply, without a question section, if `packet` is a query with a compression
/// pointer in a question.
///
/// Only the header precedes the first question, so a pointer there makes the name depend on the ID,
/// flags and counts. The name changes or becomes undecodable wherever its bytes are copied behind
/// another header: hickory-server echoes them in its reply, and a query that is forwarded to a
/// container engine gets a new ID. Neither server supports more than one question.
pub(crate) fn reject_compressed_question(packet: &[u8]) -> Option<Vec<u8>> {
    let head = Head::read(packet)?;
    let mut offset = HEADER_LEN_BYTES;
    let mut questions = head.questions;
    while questions > 0 {
        match *packet.get(offset)? {
            0 => {
                offset += 5; // the root label, the type and the class
                questions -= 1;
            }
            0xc0.. => return Some(head.reply(ResponseCode::FormErr)),
            label_len => offset += 1 + usize::from(label_len),
        }
    }
    None
}

/// The parts of a query that are sent upstream. Equal queries can share a reply.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct UpstreamQuery {
    /// The question.
    pub question: Query,
    /// The RD bit.
    pub recursion_desired: bool,
    /// The CD bit, which turns off the server's DNSSEC validation.
    pub checking_disabled: bool,
    /// The AD bit, which asks for the result of that validation (RFC 6840, section 5.7).
    pub authentic_data: bool,
    /// The DO bit, which asks for DNSSEC records.
    pub dnssec_ok: bool,
    /// Whether the client uses EDNS.
    pub edns: bool,
    /// The EDNS options that are not specific to one hop.
    pub options: Vec<EdnsOption>,
}

impl From<Query> for UpstreamQuery {
    fn from(question: Query) -> Self {
        Self {
            question,
            recursion_desired: true,
            checking_disabled: false,
            authentic_data: false,
            dnssec_ok: false,
            edns: false,
            options: Vec::new(),
        }
    }
}

/// The options that a forwarder passes on, up to [`MAX_OPTIONS_BYTES`]. Cookies, keepalives and
/// padding apply to one hop only.
pub(crate) fn end_to_end_options(edns: &Edns) -> Vec<EdnsOption> {
    let mut kept = Vec::new();
    let mut room = MAX_OPTIONS_BYTES;
    for (code, option) in &edns.options().options {
        // An option's code and length take four bytes.
        if !matches!(code, EdnsCode::Cookie | EdnsCode::Keepalive | EdnsCode::Padding)
            && let Some(left) = room.checked_sub(4 + usize::from(option.len()))
        {
            kept.push(option.clone());
            room = left;
        }
    }
    kept
}

/// Builds the OPT record of a query or a reply.
pub(crate) fn opt_record(dnssec_ok: bool, options: &[EdnsOption]) -> Edns {
    let mut edns = Edns::new();
    edns.set_max_payload(EDNS_LIMIT).set_dnssec_ok(dnssec_ok);
    options.iter().for_each(|option| edns.options_mut().insert(option.clone()));
    edns
}

/// A well-formed query.
#[derive(Clone, Debug)]
pub struct Request {
    id: u16,
    query: UpstreamQuery,
    edns_version: u8,
    limit: u16,
}

impl Request {
    /// The query ID.
    pub fn id(&self) -> u16 {
        self.id
    }

    /// The question.
    pub fn question(&self) -> &Query {
        &self.query.question
    }

    /// The query to forward.
    pub fn query(&self) -> &UpstreamQuery {
        &self.query
    }

    /// Encodes the reply. If it is too large, the optional records are dropped first (RFC 2181,
    /// section 9). If it is still too large, it has the TC bit and as many answers as fit, for
    /// clients that do not retry over TCP.
    pub fn reply(&self, outcome: Outcome) -> Vec<u8> {
        let mut message = Message::response(self.id, OpCode::Query);
        message.metadata.recursion_desired = self.query.recursion_desired;
        message.metadata.checking_disabled = self.query.checking_disabled;
        message.metadata.authentic_data = outcome.authentic_data;
        message.metadata.recursion_available = true;
        message.metadata.authoritative = outcome.authoritative;
        message.metadata.response_code = outcome.code;
        message.add_query(self.question().clone());
        message.answers = outcome.answers;
        message.authorities = outcome.authorities;
        message.additionals = outcome.additionals;
        message.edns = self.query.edns.then(|| opt_record(self.query.dnssec_ok, &outcome.options));
        if let Some(whole) = encode(&message, self.limit) {
            return whole;
        }
        message.additionals.clear();
        message.edns = self.query.edns.then(|| opt_record(self.query.dnssec_ok, &[]));
        if !message.answers.is_empty() && !self.query.dnssec_ok {
            message.authorities.retain(|record| record.record_type() != RecordType::NS);
        }
        if let Some(helpful) = encode(&message, self.limit) {
            return helpful;
        }
        message.authorities.clear();
        message.metadata.truncation = true;
        // Count the answers that fit while leaving room for the OPT record, which is encoded last.
        let edns = message.edns.take();
        let cut = encode(&message, self.limit - OPT_LEN_BYTES).unwrap_or_default();
        let fitting = cut.get(6..8).map_or(0, |count| u16::from_be_bytes([count[0], count[1]]));
        message.answers.truncate(fitting.into());
        message.edns = edns;
        encode(&message, self.limit).unwrap_or_default()
    }

    /// Decodes a query, or returns the response code that rejects it.
    fn read(head: &Head, packet: &[u8], transport: Transport) -> Result<Self, ResponseCode> {
        if head.op_code != OpCode::Query {
            return Err(ResponseCode::NotImp);
        }
        if head.questions != 1 {
            return Err(ResponseCode::FormErr);
        }
        let message = Message::from_vec(packet).map_err(|_| ResponseCode::FormErr)?;
        let question = message.queries.into_iter().next().ok_or(ResponseCode::FormErr)?;
        let announced = message.edns.as_ref().map_or(PLAIN_LIMIT, Edns::max_payload);
        Ok(Self {
            id: head.id,
            query: UpstreamQuery {
                question,
                recursion_desired: message.metadata.recursion_desired,
                checking_disabled: message.metadata.checking_disabled,
                authentic_data: message.metadata.authentic_data,
                dnssec_ok: message.edns.as_ref().is_some_and(|edns| edns.flags().dnssec_ok),
                edns: message.edns.is_some(),
                options: message.edns.as_ref().map(end_to_end_options).unwrap_or_default(),
            },
            edns_version: message.edns.as_ref().map_or(0, Edns::version),
            limit: match transport {
                Transport::Udp => announced.clamp(PLAIN_LIMIT, LOOPBACK_LIMIT),
                Transport::Tcp => u16::MAX,
            },
        })
    }

    /// An authoritative outcome. The records keep the letter case of the question.
    fn ours(&mut self, found: Vec<RData>, beside: Vec<(Name, RData)>, ttl: u32) -> Outcome {
        let name = self.question().name();
        let record = |data| Record::from_rdata(name.clone(), ttl, data);
        let beside = beside.into_iter().map(|(name, data)| Record::from_rdata(name, ttl, data));
        Outcome {
            authoritative: true,
            answers: found.into_iter().map(record).collect(),
            additionals: beside.collect(),
            ..Outcome::code(ResponseCode::NoError)
        }
    }
}

/// The response code and records of a reply.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The response code.
    pub code: ResponseCode,
    /// The AA bit.
    pub authoritative: bool,
    /// The AD bit: the upstream server has validated the records.
    pub authentic_data: bool,
    /// The answer section.
    pub answers: Vec<Record>,
    /// The authority section.
    pub authorities: Vec<Record>,
    /// The additional section, without the OPT record.
    pub additionals: Vec<Record>,
    /// The EDNS options, such as extended errors.
    pub options: Vec<EdnsOption>,
}

impl Outcome {
    /// A reply without records.
    pub fn code(code: ResponseCode) -> Self {
        Self {
            code,
            authoritative: false,
            authentic_data: false,
            answers: Vec::new(),
            authorities: Vec::new(),
            additionals: Vec::new(),
            options: Vec::new(),
        }
    }
}

/// The header fields of a query, which are readable even if the rest is malformed.
struct Head {
    id: u16,
    op_code: OpCode,
    questions: u16,
}

impl Head {
    fn read(packet: &[u8]) -> Option<Self> {
        let [a, b, flags, _, c, d, ..] = *packet else { return None };
        let is_response = flags & 0x80 != 0;
        (packet.len() >= HEADER_LEN_BYTES && !is_response).then(|| Self {
            id: u16::from_be_bytes([a, b]),
            op_code: OpCode::from_u8(flags >> 3 & 0x0f),
            questions: u16::from_be_bytes([c, d]),
        })
    }

    /// A reply without the question, which could not be read.
    fn reply(&self, code: ResponseCode) -> Vec<u8> {
        let mut message = Message::new(self.id, MessageType::Response, self.op_code);
        message.metadata.response_code = code;
        encode(&message, PLAIN_LIMIT).unwrap_or_default()
    }
}

/// Encodes a message; `None` if it exceeds `limit` and does not have the TC bit.
fn encode(message: &Message, limit: u16) -> Option<Vec<u8>> {
    let mut bytes = Vec::with_capacity(usize::from(PLAIN_LIMIT));
    let mut encoder = BinEncoder::new(&mut bytes);
    encoder.set_max_size(limit);
    let header = emit_message_parts(
        &message.metadata,
        &mut message.queries.iter(),
        &mut message.answers.iter(),
        &mut message.authorities.iter(),
        &mut message.additionals.iter(),
        message.edns.as_ref(),
        None,
        &mut encoder,
    );
    let cut = header.ok()?.truncation && !message.metadata.truncation;
    (!cut).then_some(bytes)
}

/// The size limit of a UDP reply to a client without EDNS (RFC 1035 section 4.2.1).
pub(crate) const PLAIN_LIMIT: u16 = 512;
/// The size limit of a UDP reply on a network, which avoids fragmentation (DNS flag day 2020).
pub(crate) const EDNS_LIMIT: u16 = 1232;
/// The size limit of a UDP reply to a sandbox. Its loopback interface does not fragment.
pub(crate) const LOOPBACK_LIMIT: u16 = 4096;
/// The size limit of the EDNS options that are passed on in one message.
const MAX_OPTIONS_BYTES: usize = 512;
/// Bytes of an OPT record without options (RFC 6891 section 6.1.2).
const OPT_LEN_BYTES: u16 = 11;
/// Bytes of a message's header (RFC 1035 section 4.1.1).
const HEADER_LEN_BYTES: usize = 12;

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use proptest::prelude::*;

    use super::*;
    use crate::zone::{SandboxView, ServiceRecords, SrvPortRange, Target, Zone};

    /// `web` has one address in each family and a port. `many` has 100 addresses. `rr` has a port
    /// and 28 SRV targets.
    fn zones() -> Zones {
        let mut zone = Zone { name: "app".into(), ..Zone::default() };
        let both = vec![IpAddr::from([10, 128, 0, 2]), "fd00::2".parse().unwrap()];
        zone.names.insert("web".into(), both);
        zone.names.insert("many".into(), (0..100).map(|n| IpAddr::from([10, 128, 1, n])).collect());
        let tcp = |port| SrvPortRange {
            protocol: "tcp".into(),
            first: port,
            last: port,
            name: Some("http".into()),
        };
        let web = Target { name: "web".into(), weight: 0 };
        let targets = (0..28).map(|n| Target { name: format!("target-{n}"), weight: 1 });
        let targets: Vec<_> = targets.collect();
        for target in &targets {
            zone.names.insert(target.name.clone(), vec![IpAddr::from([10, 128, 2, 1])]);
        }
        zone.names.insert("rr".into(), Vec::new());
        zone.services
            .insert("web".into(), ServiceRecords { ports: vec![tcp(80)], targets: vec![web] });
        zone.services.insert("rr".into(), ServiceRecords { ports: vec![tcp(80)], targets });
        let view = SandboxView { networks: vec!["n".into()], forward: true, ..Default::default() };
        Zones {
            networks: [("n".into(), zone)].into(),
            sandboxes: vec![("s", view)].into(),
            ttl: 5,
            ..Zones::default()
        }
    }

    fn query(name: &str, kind: RecordType) -> Message {
        let mut message = Message::new(7, MessageType::Query, OpCode::Query);
        message.metadata.recursion_desired = true;
        message.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
        message
    }

    fn with_edns(mut message: Message, payload: u16) -> Message {
        let mut edns = Edns::new();
        edns.set_max_payload(payload);
        message.set_edns(edns);
        message
    }

    fn reply_to(packet: &[u8], transport: Transport) -> Message {
        match react(&zones(), "s", packet, transport) {
            Reaction::Reply(bytes) => Message::from_vec(&bytes).unwrap(),
            other => panic!("no reply but {other:?}"),
        }
    }

    fn code_of(packet: &[u8]) -> ResponseCode {
        reply_to(packet, Transport::Udp).metadata.response_code
    }

    #[test]
    fn reply_echoes_id_flags_and_the_case_of_the_question() {
        let packet = query("wEb.", RecordType::A).to_vec().unwrap();
        let reply = reply_to(&packet, Transport::Udp);
        assert_eq!((reply.metadata.id, reply.metadata.message_type), (7, MessageType::Response));
        assert!(reply.metadata.recursion_desired && reply.metadata.recursion_available);
        assert!(reply.metadata.authoritative);
        assert_eq!(reply.answers.len(), 1);
        assert_eq!((reply.answers[0].ttl, reply.answers[0].name.to_ascii().as_str()), (5, "wEb."));
        assert_eq!(reply.queries[0].name().to_ascii(), "wEb.");
    }

    #[test]
    fn a_reply_is_limited_to_the_clients_edns_size() {
        let large = with_edns(query("many.", RecordType::A), 4096).to_vec().unwrap();
        assert_eq!(reply_to(&large, Transport::Udp).answers.len(), 100);
        let packet = with_edns(query("many.", RecordType::A), EDNS_LIMIT).to_vec().unwrap();
        let Reaction::Reply(bytes) = react(&zones(), "s", &packet, Transport::Udp) else {
            panic!("many is ours");
        };
        assert!(bytes.len() <= usize::from(EDNS_LIMIT));
        let reply = Message::from_vec(&bytes).unwrap();
        assert_eq!(reply.edns.unwrap().max_payload(), EDNS_LIMIT);
        assert!(reply.metadata.truncation);
        assert_eq!(reply.answers.len(), 74, "16 bytes each, beside header, question and OPT");
    }

    #[test]
    fn reply_that_does_not_fit_a_datagram_fits_the_stream() {
        let packet = query("many.", RecordType::A).to_vec().unwrap();
        let cut = reply_to(&packet, Transport::Udp);
        assert!(cut.metadata.truncation);
        assert_eq!(cut.answers.len(), 29, "old resolvers never ask by stream, and go by these");
        let whole = reply_to(&packet, Transport::Tcp);
        assert!(!whole.metadata.truncation);
        assert_eq!(whole.answers.len(), 100);
    }

    #[test]
    fn a_port_comes_with_the_addresses_of_its_target() {
        let packet = query("_http._tcp.web.", RecordType::SRV).to_vec().unwrap();
        let reply = reply_to(&packet, Transport::Udp);
        assert_eq!(reply.answers[0].data.to_string(), "0 0 80 web.app.");
        let beside: Vec<_> = reply.additionals.iter().filter_map(|r| r.data.ip_addr()).collect();
        assert_eq!(beside, [IpAddr::from([10, 128, 0, 2]), "fd00::2".parse().unwrap()]);
        assert!(reply.additionals.iter().all(|r| r.name.to_ascii() == "web.app." && r.ttl == 5));
    }

    #[test]
    fn additional_records_are_dropped_without_setting_tc() {
        let question = query("_http._tcp.rr.", RecordType::SRV);
        let packet = with_edns(question.clone(), 1232).to_vec().unwrap();
        let reply = reply_to(&packet, Transport::Udp);
        assert_eq!((reply.answers.len(), reply.additionals.len()), (28, 0));
        assert!(!reply.metadata.truncation);
        let whole = reply_to(&packet, Transport::Tcp);
        assert_eq!((whole.answers.len(), whole.additionals.len()), (28, 28));
        let small = reply_to(&question.to_vec().unwrap(), Transport::Udp);
        assert!(small.metadata.truncation && !small.answers.is_empty());
    }

    #[test]
    fn addresses_of_a_shared_name_are_rotated() {
        let first = |id: u16| {
            let mut message = query("many.", RecordType::A);
            message.metadata.id = id;
            let reply = reply_to(&message.to_vec().unwrap(), Transport::Tcp);
            reply.answers[0].data.ip_addr().unwrap()
        };
        assert_eq!(first(0), IpAddr::from([10, 128, 1, 0]));
        assert_eq!(first(203), IpAddr::from([10, 128, 1, 3]));
    }

    #[test]
    fn name_that_is_not_ours_is_forwarded_with_its_question() {
        let packet = query("example.com.", RecordType::TXT).to_vec().unwrap();
        let Reaction::Forward(request) = react(&zones(), "s", &packet, Transport::Udp) else {
            panic!("example.com is not ours");
        };
        assert_eq!(request.question().query_type(), RecordType::TXT);
        let reply = request.reply(Outcome::code(ResponseCode::ServFail));
        let reply = Message::from_vec(&reply).unwrap();
        assert_eq!((reply.metadata.id, reply.metadata.response_code), (7, ResponseCode::ServFail));
    }

    #[test]
    fn unsupported_query_gets_an_error_code() {
        let mut update = query("web.", RecordType::A);
        update.metadata.op_code = OpCode::Update;
        assert_eq!(code_of(&update.to_vec().unwrap()), ResponseCode::NotImp);

        let mut two = query("web.", RecordType::A);
        two.add_query(Query::query(Name::root(), RecordType::NS));
        assert_eq!(code_of(&two.to_vec().unwrap()), ResponseCode::FormErr);

        let mut chaos = query("version.bind.", RecordType::TXT);
        chaos.queries[0].set_query_class(DNSClass::CH);
        assert_eq!(code_of(&chaos.to_vec().unwrap()), ResponseCode::Refused);

        let mut later = with_edns(query("web.", RecordType::A), 1232);
        later.edns.as_mut().unwrap().set_version(1);
        let reply = reply_to(&later.to_vec().unwrap(), Transport::Udp);
        assert_eq!(reply.edns.unwrap().rcode_high(), 1, "BADVERS is 16: one in the OPT record");
        assert!(reply.answers.is_empty());

        let mut cut = query("web.", RecordType::A).to_vec().unwrap();
        cut.pop();
        assert_eq!(code_of(&cut), ResponseCode::FormErr);
    }

    #[test]
    fn response_or_short_packet_is_ignored() {
        let mut response = query("web.", RecordType::A);
        response.metadata.message_type = MessageType::Response;
        let response = response.to_vec().unwrap();
        for packet in [&response[..], &response[..11], &[], &[0; 11]] {
            assert!(matches!(react(&zones(), "s", packet, Transport::Udp), Reaction::Ignore));
        }
    }

    proptest! {
        /// Random bytes cause no panic, and any reply is a valid response with the query's ID.
        #[test]
        fn any_bytes_are_survived(packet in prop::collection::vec(any::<u8>(), 0..600), tcp in any::<bool>()) {
            survive(&packet, if tcp { Transport::Tcp } else { Transport::Udp })?;
        }

        /// Sends a valid query after changing, removing and appending bytes.
        #[test]
        fn damaged_queries_are_survived(
            name in "([a-z]{1,9}\\.){1,4}",
            edns in prop::option::of(any::<u16>()),
            hits in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..6),
            cut in any::<prop::sample::Index>(),
            tail in prop::collection::vec(any::<u8>(), 0..40),
        ) {
            let mut message = query(&name, RecordType::A);
            if let Some(payload) = edns {
                message = with_edns(message, payload);
            }
            let mut packet = message.to_vec().unwrap();
            for (at, byte) in hits {
                let at = at.index(packet.len());
                packet[at] = byte;
            }
            packet.truncate(cut.index(packet.len()) + 1);
            packet.extend(tail);
            survive(&packet, Transport::Udp)?;
        }

        /// Looping, forward and nested compression pointers get a reply and cause no infinite loop.
        #[test]
        fn pointers_are_survived(targets in prop::collection::vec(0u16..0x4000, 1..60)) {
            let mut packet = vec![0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
            packet.extend(targets.iter().flat_map(|to| (0xc000 | to).to_be_bytes()));
            packet.extend([0, 1, 0, 1]);
            survive(&packet, Transport::Udp)?;
        }
    }

    fn survive(packet: &[u8], transport: Transport) -> Result<(), TestCaseError> {
        let reply = match react(&zones(), "s", packet, transport) {
            Reaction::Ignore => return Ok(()),
            Reaction::Reply(reply) => reply,
            Reaction::Forward(request) => request.reply(Outcome::code(ResponseCode::ServFail)),
        };
        let message = Message::from_vec(&reply).expect("own replies decode");
        prop_assert_eq!(&reply[..2], &packet[..2]);
        prop_assert_eq!(message.metadata.message_type, MessageType::Response);
        if transport == Transport::Udp {
            prop_assert!(reply.len() <= usize::from(LOOPBACK_LIMIT));
        }
        Ok(())
    }
}
