//! The keys and name of a node that requests to join.

use serde::{Deserialize, Serialize};
use types::NodeId;

use crate::keys::{NodeKey, PublicKey, SealKey, SealPublicKey};

/// The keys and name of a node that requests to join.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applicant {
    /// Its Ed25519 key.
    pub key: PublicKey,
    /// Its X25519 key.
    pub seal: SealPublicKey,
    /// Its name; see [`Applicant::check_name`].
    pub name: String,
}

/// An invalid node name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{name:?} is not a valid node name: use 1 to {} characters from a-z, A-Z, 0-9, '-', '_' and '.'",
    Applicant::MAX_NAME
)]
pub struct NameError {
    /// The name, cut to the longest one allowed.
    pub name: String,
}

impl Applicant {
    /// Longest name, in bytes.
    pub const MAX_NAME: usize = 63;

    /// The applicant that holds these keys.
    ///
    /// # Errors
    /// The name is not acceptable.
    pub fn new(key: &NodeKey, seal: &SealKey, name: &str) -> Result<Self, NameError> {
        Self::check_name(name)?;
        Ok(Self { key: key.public(), seal: seal.public(), name: name.to_owned() })
    }

    /// The applicant's node id.
    pub fn node(&self) -> NodeId {
        self.key.id()
    }

    /// Checks that `name` is a valid node name: a host name, with underscores allowed.
    ///
    /// # Errors
    /// The name is empty, too long, or has an invalid character.
    pub fn check_name(name: &str) -> Result<(), NameError> {
        let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        if (1..=Self::MAX_NAME).contains(&name.len()) && name.bytes().all(plain) {
            return Ok(());
        }
        Err(NameError { name: name.chars().take(Self::MAX_NAME).collect() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_bounded_and_plain() {
        for good in ["a", "web-1.example_x", &"x".repeat(63)] {
            assert_eq!(Applicant::check_name(good), Ok(()), "{good}");
        }
        for bad in ["", "two words", "\u{1b}[31m", "é", &"x".repeat(64)] {
            assert!(Applicant::check_name(bad).is_err(), "{bad:?}");
        }
    }
}
