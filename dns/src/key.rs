//! TSIG keys (RFC 8945) that authorize zone transfers.

use std::fmt;
use std::str::FromStr;

use data_encoding::BASE64;
use hickory_proto::rr::Name;
use serde::{Deserialize, Serialize};

/// A TSIG key in the format of `dig -y`: `hmac-sha256:NAME:SECRET`. The secret is base64, as
/// `tsig-keygen` prints it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct TransferKey {
    /// The MAC algorithm.
    pub algorithm: Hmac,
    /// The key name, which must be the same on both servers.
    pub name: Name,
    /// The secret itself.
    pub secret: Vec<u8>,
}

/// A TSIG MAC algorithm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names are self-explanatory")]
pub enum Hmac {
    Sha256,
    Sha384,
    Sha512,
}

impl Hmac {
    const ALL: [(Self, &str); 3] = [
        (Self::Sha256, "hmac-sha256"),
        (Self::Sha384, "hmac-sha384"),
        (Self::Sha512, "hmac-sha512"),
    ];
}

/// An invalid TSIG key. The message never contains the secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseKeyError {
    /// The text does not have three parts.
    #[error("a TSIG key must be ALGORITHM:NAME:SECRET, such as hmac-sha256:ns2:c2VjcmV0…")]
    Shape,
    /// The algorithm is not supported.
    #[error("the TSIG algorithm must be hmac-sha256, hmac-sha384 or hmac-sha512")]
    Algorithm,
    /// The key name is not a DNS name.
    #[error("the TSIG key name must be a valid DNS name")]
    Name,
    /// The secret is not base64, or is too short.
    #[error(
        "the TSIG secret must be at least 16 bytes, base64-encoded; generate one with tsig-keygen"
    )]
    Secret,
}

impl FromStr for TransferKey {
    type Err = ParseKeyError;

    fn from_str(text: &str) -> Result<Self, ParseKeyError> {
        let parts: Vec<_> = text.split(':').collect();
        let [algorithm, name, secret] = parts[..] else { return Err(ParseKeyError::Shape) };
        let known = Hmac::ALL.iter().find(|(_, called)| called.eq_ignore_ascii_case(algorithm));
        let (algorithm, _) = *known.ok_or(ParseKeyError::Algorithm)?;
        let mut name = Name::from_ascii(name).map_err(|_| ParseKeyError::Name)?;
        name.set_fqdn(true);
        let secret = BASE64.decode(secret.as_bytes()).map_err(|_| ParseKeyError::Secret)?;
        if name.is_root() {
            return Err(ParseKeyError::Name);
        }
        if secret.len() < SECRET_BYTES {
            return Err(ParseKeyError::Secret);
        }
        Ok(Self { algorithm, name, secret })
    }
}

impl TryFrom<String> for TransferKey {
    type Error = ParseKeyError;

    fn try_from(text: String) -> Result<Self, ParseKeyError> {
        text.parse()
    }
}

impl From<TransferKey> for String {
    fn from(key: TransferKey) -> Self {
        let called = Hmac::ALL.iter().find(|(algorithm, _)| *algorithm == key.algorithm);
        let algorithm = called.map_or("", |(_, called)| called);
        format!("{algorithm}:{}:{}", key.name, BASE64.encode(&key.secret))
    }
}

impl fmt::Debug for TransferKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}:{}:[redacted]", self.algorithm, self.name)
    }
}

/// The minimum length of a secret.
const SECRET_BYTES: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_read_as_dig_takes_it_and_never_printed() {
        let text = "hmac-sha256:ns2.example.:MDEyMzQ1Njc4OWFiY2RlZg==";
        let key: TransferKey = text.parse().unwrap();
        assert_eq!(key.secret, b"0123456789abcdef");
        assert_eq!(String::from(key.clone()), text);
        assert!(!format!("{key:?}").contains("MDEy"));
        for (text, wrong) in [
            ("ns2:MDEyMzQ1Njc4OWFiY2RlZg==", ParseKeyError::Shape),
            ("hmac-md5:ns2:MDEyMzQ1Njc4OWFiY2RlZg==", ParseKeyError::Algorithm),
            ("hmac-sha256::MDEyMzQ1Njc4OWFiY2RlZg==", ParseKeyError::Name),
            ("hmac-sha256:ns2:c2VjcmV0", ParseKeyError::Secret),
            ("hmac-sha256:ns2:no base 64", ParseKeyError::Secret),
        ] {
            assert_eq!(text.parse::<TransferKey>(), Err(wrong), "{text}");
        }
    }
}
