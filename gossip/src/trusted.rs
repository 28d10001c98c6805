//! The underlay addresses between which hosts may send container traffic unencrypted.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// The cluster's trusted ranges. Key: empty. The highest (revision, HLC, NodeId) wins. They have an
/// effect only from [`Level::PATHS`](crate::Level::PATHS).
///
/// They are not a field of the settings, because a concurrent edit of another field could undo them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrustSetting {
    /// The revision its writer saw, plus one.
    pub revision: u64,
    /// The ranges.
    pub ranges: TrustedRanges,
}

/// The trusted ranges. The default is the private ones.
///
/// The text form is a list, such as `private,203.0.113.0/27`, or `none`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrustedRanges {
    /// Whether [`types::PRIVATE_RANGES`] are included.
    private: bool,
    others: BTreeSet<IpNet>,
}

impl TrustedRanges {
    /// The most ranges that a list can name.
    pub const MAX: usize = 64;

    /// All ranges. They may overlap.
    pub fn ranges(&self) -> impl Iterator<Item = IpNet> {
        let private = types::PRIVATE_RANGES.into_iter().filter(|_| self.private);
        private.chain(self.others.iter().take(Self::MAX).copied())
    }

    /// Whether a range contains `address`.
    pub fn contains(&self, address: IpAddr) -> bool {
        self.ranges().any(|range| range.contains(&address))
    }
}

impl Default for TrustedRanges {
    fn default() -> Self {
        Self { private: true, others: BTreeSet::new() }
    }
}

impl fmt::Display for TrustedRanges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let private = self.private.then(|| PRIVATE.to_owned());
        let others = self.others.iter().map(IpNet::to_string);
        let items: Vec<_> = private.into_iter().chain(others).collect();
        if items.is_empty() { f.write_str(NONE) } else { f.write_str(&items.join(",")) }
    }
}

/// An invalid list of trusted ranges.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseTrustedRangesError {
    /// An item is neither a range nor a keyword.
    #[error(
        "{0:?} is not a range; give a list such as private,203.0.113.0/27, or only the word none"
    )]
    NotARange(String),
    /// A range has host bits, so it may be wider than intended.
    #[error("{0} has host bits set; write {range} for the range, or {address} for one host",
        range = .0.trunc(), address = .0.addr())]
    HostBits(IpNet),
    /// The list is too long.
    #[error("the list has more than {} ranges; combine some of them", TrustedRanges::MAX)]
    TooMany,
}

impl FromStr for TrustedRanges {
    type Err = ParseTrustedRangesError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut trusted = Self { private: false, others: BTreeSet::new() };
        if text == NONE {
            return Ok(trusted);
        }
        for item in text.split(',').map(str::trim) {
            if item == PRIVATE {
                trusted.private = true;
            } else {
                trusted.others.insert(parse_range(item)?);
            }
        }
        if trusted.others.len() > Self::MAX {
            return Err(ParseTrustedRangesError::TooMany);
        }
        Ok(trusted)
    }
}

/// Parses a CIDR range or a single address.
fn parse_range(text: &str) -> Result<IpNet, ParseTrustedRangesError> {
    let range = text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
    let range = range.map_err(|_| ParseTrustedRangesError::NotARange(text.to_owned()))?;
    if range != range.trunc() {
        return Err(ParseTrustedRangesError::HostBits(range));
    }
    Ok(range)
}

const PRIVATE: &str = "private";
const NONE: &str = "none";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_trusts_only_its_ranges() {
        let addresses = ["10.0.0.1", "100.64.0.1", "fd00::1", "203.0.113.31", "203.0.113.32"];
        for (text, expected) in [
            ("private", [true, true, true, false, false]),
            ("private,203.0.113.0/27", [true, true, true, true, false]),
            ("203.0.113.32/32", [false, false, false, false, true]),
            ("none", [false; 5]),
        ] {
            let trusted: TrustedRanges = text.parse().unwrap();
            assert_eq!(addresses.map(|at| trusted.contains(at.parse().unwrap())), expected);
            assert_eq!(trusted.to_string(), text);
        }
        assert_eq!("private".parse(), Ok(TrustedRanges::default()));
        assert_eq!("203.0.113.32".parse::<TrustedRanges>(), "203.0.113.32/32".parse());
    }

    #[test]
    fn an_invalid_list_is_refused() {
        let long: Vec<_> = (0..=TrustedRanges::MAX).map(|n| format!("10.{n}.0.0/16")).collect();
        for (text, reason) in [
            ("", "is not a range"),
            ("private,", "is not a range"),
            ("none,private", "only the word none"),
            ("10.0.0.0/33", "is not a range"),
            ("203.0.113.9/24", "write 203.0.113.0/24 for the range, or 203.0.113.9 for one host"),
            (&long.join(","), "more than 64"),
        ] {
            let error = text.parse::<TrustedRanges>().unwrap_err().to_string();
            assert!(error.contains(reason), "{text:?}: {error}");
        }
    }
}
