//! The source or destination of a policy.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::check_name;

/// The source or destination of a policy: a changing set of endpoints on a network.
///
/// The text form is `*`, `web` or `tier=front`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Party {
    /// All endpoints on the network.
    Everyone,
    /// The endpoints that this name resolves to: by endpoint name, alias or service name.
    Named(String),
    /// The endpoints that have this label with this value.
    Labelled(String, String),
}

impl fmt::Display for Party {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Everyone => f.write_str("*"),
            Self::Named(name) => f.write_str(name),
            Self::Labelled(key, value) => write!(f, "{key}={value}"),
        }
    }
}

/// A text that is not a valid [`Party`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is neither a name, a KEY=VALUE label, nor '*' for all endpoints")]
pub struct ParsePartyError {
    text: String,
}

impl FromStr for Party {
    type Err = ParsePartyError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text == "*" {
            return Ok(Self::Everyone);
        }
        match text.split_once('=') {
            Some((key, value)) if !key.is_empty() && text.len() <= MAX_LABEL => {
                Ok(Self::Labelled(key.into(), value.into()))
            }
            // Addresses are refused, because they are reused after their endpoint is deleted.
            None if text.parse::<IpAddr>().is_ok() => Err(ParsePartyError { text: text.into() }),
            None if check_name(&text.to_lowercase()) => Ok(Self::Named(text.to_lowercase())),
            _ => Err(ParsePartyError { text: text.chars().take(MAX_LABEL).collect() }),
        }
    }
}

/// Longest label, in bytes.
const MAX_LABEL: usize = 512;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_party_reads_as_it_is_written() {
        let label = |key: &str, value: &str| Party::Labelled(key.into(), value.into());
        for (text, party) in [
            ("*", Party::Everyone),
            ("shop_web", Party::Named("shop_web".into())),
            ("web-", Party::Named("web-".into())),
            ("tier=front", label("tier", "front")),
            ("image=nginx:1.25=x", label("image", "nginx:1.25=x")),
            ("empty=", label("empty", "")),
        ] {
            assert_eq!(text.parse(), Ok(party.clone()));
            assert_eq!(party.to_string(), text);
        }
        assert_eq!("Web".parse(), Ok(Party::Named("web".into())));
        for bad in ["", "=x", "a b", "**", "web:80", "10.0.0.2"] {
            assert!(bad.parse::<Party>().is_err(), "{bad:?}");
        }
    }
}
