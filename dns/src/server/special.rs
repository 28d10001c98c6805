//! Answers the special-use names that must not be sent upstream: `localhost` and its addresses,
//! `invalid` (RFC 6761) and `onion` (RFC 7686).

use std::net::{Ipv4Addr, Ipv6Addr};

use hickory_proto::op::{Query, ResponseCode};
use hickory_proto::rr::domain::usage::{IN_ADDR_ARPA_127, INVALID, IP6_ARPA_1, LOCALHOST, ONION};
use hickory_proto::rr::rdata::{A, AAAA, PTR};
use hickory_proto::rr::{RData, Record, RecordType};

use crate::packet::Outcome;

/// The answer for a special-use name, or `None` for any other name.
pub(super) fn answer(question: &Query) -> Option<Outcome> {
    let name = question.name();
    if INVALID.zone_of(name) || ONION.zone_of(name) {
        return Some(Outcome::code(ResponseCode::NXDomain));
    }
    if ![&LOCALHOST, &IN_ADDR_ARPA_127, &IP6_ARPA_1].iter().any(|zone| zone.zone_of(name)) {
        return None;
    }
    let data = match question.query_type() {
        RecordType::A => RData::A(A(Ipv4Addr::LOCALHOST)),
        RecordType::AAAA => RData::AAAA(AAAA(Ipv6Addr::LOCALHOST)),
        RecordType::PTR => RData::PTR(PTR(LOCALHOST.name().clone())),
        _ => return Some(Outcome::code(ResponseCode::NoError)),
    };
    let answers = vec![Record::from_rdata(name.clone(), TTL_SECONDS, data)];
    Some(Outcome { answers, ..Outcome::code(ResponseCode::NoError) })
}

const TTL_SECONDS: u32 = 24 * 60 * 60;
