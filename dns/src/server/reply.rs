//! Decodes the reply of an upstream server, which is untrusted.
//!
//! The data of most record types stays opaque (RFC 3597). Signatures therefore remain valid, and a
//! record that hickory would reject or normalize reaches the client unchanged.

use hickory_proto::op::{Edns, Header, MessageType, Metadata, Query, ResponseCode};
use hickory_proto::rr::rdata::NULL;
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::{BinDecodable as _, BinDecoder, BinEncodable as _};

use crate::packet::{Outcome, end_to_end_options};

/// The header of `reply`, if it responds to the query with this ID and question.
pub(super) fn matching_header(reply: &[u8], id: u16, question: &Query) -> Option<Metadata> {
    let mut decoder = BinDecoder::new(reply);
    let Header { metadata, counts } = Header::read(&mut decoder).ok()?;
    let has_question = match counts.queries {
        // Some servers omit the question from an error.
        0 => !is_answer(metadata.response_code),
        1 => Query::read(&mut decoder).ok()? == *question,
        _ => false,
    };
    let is_response = metadata.id == id && metadata.message_type == MessageType::Response;
    (is_response && has_question).then_some(metadata)
}

/// Whether a response code belongs to a positive or negative answer, and not to an error.
pub(super) fn is_answer(code: ResponseCode) -> bool {
    matches!(code, ResponseCode::NoError | ResponseCode::NXDomain)
}

/// Decodes a reply, or returns `None` if it is malformed. Records for the queried name get the
/// letter case of `question`.
pub(super) fn decode(reply: &[u8], question: &Query) -> Option<Outcome> {
    let mut decoder = BinDecoder::new(reply);
    let Header { metadata, counts } = Header::read(&mut decoder).ok()?;
    for _ in 0..counts.queries {
        Query::read(&mut decoder).ok()?;
    }
    let mut outcome = Outcome::code(metadata.response_code);
    outcome.authoritative = metadata.authoritative;
    outcome.authentic_data = metadata.authentic_data;
    for (section, count) in [
        (&mut outcome.answers, counts.answers),
        (&mut outcome.authorities, counts.authorities),
        (&mut outcome.additionals, counts.additionals),
    ] {
        for _ in 0..count {
            let mut record = read_record(&mut decoder)?;
            if record.record_type() == RecordType::OPT {
                let edns = Edns::from(&record);
                outcome.options = end_to_end_options(&edns);
                // Extended response codes describe the hop to the upstream server.
                if edns.rcode_high() != 0 {
                    outcome.code = ResponseCode::ServFail;
                }
                continue;
            }
            if record.name == *question.name() {
                record.name = question.name().clone();
            }
            section.push(record);
        }
    }
    Some(outcome)
}

fn read_record(decoder: &mut BinDecoder<'_>) -> Option<Record> {
    use RecordType::{A, AAAA, CNAME, MX, NAPTR, NS, OPT, PTR, SOA, SRV};
    let mut start = BinDecoder::clone(decoder, decoder.index().try_into().ok()?);
    let name = Name::read(decoder).ok()?;
    let code = RecordType::read(decoder).ok()?;
    if matches!(code, A | AAAA | CNAME | MX | NAPTR | NS | OPT | PTR | SOA | SRV) {
        let record = Record::read(&mut start).ok();
        *decoder = start;
        return record;
    }
    let class = DNSClass::read(decoder).ok()?;
    let ttl = decoder.read_u32().ok()?.unverified();
    let len = usize::from(decoder.read_u16().ok()?.unverified());
    let end = decoder.index() + len;
    // Compression pointers are invalid in another message, so the names are expanded.
    let (offset, names) = embedded_names(code);
    let mut data = decoder.read_vec(offset).ok()?.unverified();
    for _ in 0..names {
        data.extend(Name::read(decoder).ok()?.to_bytes().ok()?);
    }
    let rest = end.checked_sub(decoder.index())?;
    data.extend_from_slice(decoder.read_slice(rest).ok()?.unverified());
    let rdata = if data.is_empty() { NULL::new() } else { NULL::with(data) };
    let mut record = Record::from_rdata(name, ttl, RData::Unknown { code, rdata });
    record.dns_class = class;
    Some(record)
}

/// The offset and number of the names that a server may have compressed in opaque record data.
fn embedded_names(kind: RecordType) -> (usize, usize) {
    match u16::from(kind) {
        3 | 4 | 7..=9 | 30 | 39 => (0, 1), // MD, MF, MB, MG, MR, NXT, DNAME
        14 | 17 => (0, 2),                 // MINFO, RP
        18 | 21 | 36 => (2, 1),            // AFSDB, RT, KX
        26 => (2, 2),                      // PX
        24 | 46 => (18, 1),                // SIG, RRSIG
        _ => (0, 0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn question(name: &str) -> Query {
        Query::query(Name::from_ascii(name).unwrap(), RecordType::A)
    }

    /// A reply with ID 7 for the name `x`, with one record.
    fn reply(kind: u8, data: &[u8]) -> Vec<u8> {
        let head = b"\0\x07\x81\x80\0\x01\0\x01\0\0\0\0\x01x\0\0\x01\0\x01\xc0\x0c";
        [&head[..], &[0, kind, 0, 1, 0, 0, 0, 60, 0, data.len() as u8], data].concat()
    }

    #[test]
    fn record_data_is_unchanged_except_for_compression() {
        let data = |kind, data: &[u8]| {
            let outcome = decode(&reply(kind, data), &question("x."))?;
            outcome.answers[0].data.to_bytes().ok()
        };
        assert_eq!(data(65, b"\xc0\x0c odd").unwrap(), b"\xc0\x0c odd");
        assert_eq!(data(16, b"").unwrap(), b"");
        assert_eq!(data(18, b"\0\x01\x01Y\xc0\x0c").unwrap(), b"\0\x01\x01Y\x01x\0");
        assert_eq!(data(18, b"\0"), None);
    }

    #[test]
    fn a_reply_must_be_complete_and_match_its_query() {
        let reply = reply(1, &[192, 0, 2, 7]);
        assert!(matching_header(&reply, 7, &question("X.")).is_some());
        assert!(matching_header(&reply, 8, &question("x.")).is_none());
        assert!(matching_header(&reply, 7, &question("y.")).is_none());
        assert!((0..reply.len()).all(|len| decode(&reply[..len], &question("x.")).is_none()));
    }
}
