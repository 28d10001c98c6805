//! Zone transfers (AXFR, RFC 5936), authorized by TSIG. An IXFR request gets the whole zone (RFC
//! 1995, section 4).

use std::iter::empty;

use hickory_proto::op::{Header, HeaderCounts, Metadata, ResponseCode};
use hickory_proto::rr::rdata::tsig::{TSIG, make_tsig_record};
use hickory_proto::rr::{Record, TSigResponseContext, TSigner};
use hickory_proto::serialize::binary::BinEncoder;
use hickory_server::net::xfer::Protocol;
use hickory_server::server::{Request, ResponseHandler, ResponseInfo};
use hickory_server::zone_handler::MessageResponseBuilder;
use tokio::task::yield_now;
use tracing::{debug, info};

use super::authority::DomainSnapshot;
use super::notify::Secondaries;
use super::signature::authorize;

type Signature = Box<Record<TSIG>>;

/// Replies with the zone or with an error code.
pub(super) async fn answer(
    snapshot: &DomainSnapshot,
    secondaries: &Secondaries,
    request: &Request,
    now: u64,
    mut response: impl ResponseHandler,
) -> ResponseInfo {
    let mut metadata = Metadata::response_from_request(&request.metadata);
    let mut sent = ResponseInfo::from(Header { metadata, counts: HeaderCounts::default() });
    let (records, mut signer) = match authorize(&snapshot.keys, request, now) {
        Ok((key, asked)) => {
            let records = records(snapshot, request);
            match records.first() {
                Some(soa) => {
                    metadata.authoritative = true;
                    secondaries.remember(request.src().ip(), &soa.name);
                    info!(from = %request.src(), records = records.len(), "serving a zone transfer");
                }
                None => metadata.response_code = ResponseCode::NotAuth,
            }
            (records, Signer::First { key, asked })
        }
        Err((code, context)) => {
            debug!(from = %request.src(), %code, "refused a zone transfer");
            metadata.response_code = code;
            (Vec::new(), Signer::Refusal(context))
        }
    };
    let none: &[Record] = &[];
    let messages = records.chunks(RECORDS);
    for records in messages.chain((records.is_empty()).then_some(none)) {
        // Yield between messages, because the runtime's threads also serve sandbox queries.
        yield_now().await;
        let message = || {
            MessageResponseBuilder::new(&request.queries, None).build(
                metadata,
                records,
                empty::<&Record>(),
                empty::<&Record>(),
                empty::<&Record>(),
            )
        };
        let mut bytes = Vec::new();
        let encoded = message().destructive_emit(&mut BinEncoder::new(&mut bytes));
        let signature = encoded.ok().and_then(|_| signer.sign(request.metadata.id, now, &bytes));
        let mut message = message();
        if let Some(signature) = signature {
            message.set_signature(signature);
        }
        match response.send_response(message).await {
            Ok(info) => sent = info,
            Err(error) => {
                debug!(%error, "cannot send a zone transfer");
                break;
            }
        }
    }
    sent
}

/// The records to send. Over UDP that is only the SOA, because the source address may be spoofed.
fn records(snapshot: &DomainSnapshot, request: &Request) -> Vec<Record> {
    let Ok(info) = request.request_info() else { return Vec::new() };
    let zone = info.query.name();
    let found = match request.protocol() {
        Protocol::Udp => snapshot.domain.soa(zone),
        _ => snapshot.domain.transfer(zone),
    };
    found.unwrap_or_default()
}

/// Signs the messages of one transfer. Each MAC covers the previous one (RFC 8945, section 5.3.1).
enum Signer {
    First { key: TSigner, asked: Vec<u8> },
    Next { key: TSigner, before: Vec<u8> },
    Refusal(Option<TSigResponseContext>),
}

impl Signer {
    fn sign(&mut self, id: u16, now: u64, message: &[u8]) -> Option<Signature> {
        let (key, signature) = match self {
            Self::Refusal(context) => return context.take()?.sign(message).ok(),
            Self::First { key, asked } => {
                let asked = std::mem::take(asked);
                let context = TSigResponseContext::new(id, now, key.clone(), asked, None);
                (key.clone(), context.sign(message).ok()?)
            }
            Self::Next { key, before } => {
                let length = u16::try_from(before.len()).ok()?.to_be_bytes();
                // The TSIG timers: a 48-bit time in seconds, and the allowed clock skew.
                let time = now.to_be_bytes();
                let fudge = key.fudge().to_be_bytes();
                let signed = [&length[..], before, message, &time[2..], &fudge].concat();
                let mac = key.sign(&signed).ok()?;
                let algorithm = key.algorithm().clone();
                let tsig = TSIG::new(algorithm, now, key.fudge(), mac, id, None, Vec::new());
                (key.clone(), Box::new(make_tsig_record(key.signer_name().clone(), tsig)))
            }
        };
        *self = Self::Next { key, before: signature.data.mac.clone() };
        Some(signature)
    }
}

/// Records per message. A record is at most two names and a few fields, so this many fit in 65,535
/// bytes.
const RECORDS: usize = 100;
