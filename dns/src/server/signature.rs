//! Verifies the TSIG signature of a request.

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::rdata::tsig::{TsigAlgorithm, TsigError};
use hickory_proto::rr::{TSigResponseContext, TSigner};
use hickory_server::server::Request;

use crate::key::{Hmac, TransferKey};

/// The response code of a rejected request, and the context that signs the reply.
type Rejection = (ResponseCode, Option<TSigResponseContext>);

/// Checks the request's key, MAC and time (RFC 8945, section 5.2). Returns the key and the MAC.
pub(super) fn authorize(
    keys: &[TransferKey],
    request: &Request,
    now: u64,
) -> Result<(TSigner, Vec<u8>), Rejection> {
    let Some(tsig) = &request.signature else { return Err((ResponseCode::Refused, None)) };
    let id = request.metadata.id;
    let not_auth = |context| (ResponseCode::NotAuth, Some(context));
    let key = keys.iter().find(|key| key.name == tsig.name).and_then(signer);
    let Some(key) = key else {
        return Err(not_auth(TSigResponseContext::unknown_key(id, now, tsig.name.clone())));
    };
    let Ok((_, _, times)) = key.verify_message_byte(request.as_slice(), None, true) else {
        return Err(not_auth(TSigResponseContext::bad_signature(id, now, key)));
    };
    let asked = tsig.data.mac.clone();
    if !times.contains(&now) {
        let late = Some(TsigError::BadTime);
        return Err(not_auth(TSigResponseContext::new(id, now, key, asked, late)));
    }
    Ok((key, asked))
}

fn signer(key: &TransferKey) -> Option<TSigner> {
    let algorithm = match key.algorithm {
        Hmac::Sha256 => TsigAlgorithm::HmacSha256,
        Hmac::Sha384 => TsigAlgorithm::HmacSha384,
        Hmac::Sha512 => TsigAlgorithm::HmacSha512,
    };
    TSigner::new(key.secret.clone(), algorithm, key.name.clone(), MAX_CLOCK_SKEW_S).ok()
}

/// Seconds that clocks may differ by.
const MAX_CLOCK_SKEW_S: u16 = 300;
