//! `sources`: the clients that may connect to a published port.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// A bounded list of client address ranges, which may overlap. An empty list allows no client.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "BTreeSet<IpNet>")]
pub struct SourceList(BTreeSet<IpNet>);

impl SourceList {
    /// The most ranges.
    pub const MAX_ENTRIES: usize = 1024;

    /// Parses a list.
    ///
    /// # Errors
    /// An entry is malformed, or the list is too long.
    pub fn parse(texts: impl IntoIterator<Item = impl AsRef<str>>) -> Result<Self, String> {
        let ranges = texts.into_iter().map(|text| parse_range(text.as_ref()));
        ranges.collect::<Result<BTreeSet<_>, _>>()?.try_into()
    }

    /// The ranges.
    pub fn ranges(&self) -> &BTreeSet<IpNet> {
        &self.0
    }

    /// The ranges as text.
    pub fn texts<C: FromIterator<String>>(&self) -> C {
        self.0.iter().map(ToString::to_string).collect()
    }
}

impl TryFrom<BTreeSet<IpNet>> for SourceList {
    type Error = String;

    fn try_from(ranges: BTreeSet<IpNet>) -> Result<Self, String> {
        let size = ranges.len();
        let limit = Self::MAX_ENTRIES;
        if size > limit {
            return Err(format!(
                "the list has {size} entries, and the limit is {limit}; use wider ranges"
            ));
        }
        Ok(Self(ranges.iter().map(IpNet::trunc).collect()))
    }
}

/// Parses an address, or a range in CIDR notation.
///
/// # Errors
/// The text is neither, or it may mean something other than it matches.
pub fn parse_range(text: &str) -> Result<IpNet, String> {
    let address = text.split('/').next().and_then(|address| address.parse::<IpAddr>().ok());
    let range = if text.contains('/') { text.parse().ok() } else { address.map(IpNet::from) };
    let Some((address, range)) = address.zip(range) else {
        let text = format!("{text:.300}");
        return Err(format!(
            "{text:?} is not an address or range, such as 198.51.100.0/24 or 2001:db8::/32"
        ));
    };
    if address.to_canonical() != address {
        return Err(format!("{range} matches no packet; write it as an IPv4 address"));
    }
    if range.trunc() != range {
        let network = range.trunc();
        return Err(format!("{range} has host bits; write {network}, or {address} for one host"));
    }
    Ok(range)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ambiguous_ranges_and_long_lists_are_refused() {
        for text in ["", "a", "10.0.0.1/8", "010.0.0.0/8", "10.0.0.0/33", "::ffff:10.0.0.1"] {
            assert!(parse_range(text).is_err(), "{text}");
        }
        let list = |count| SourceList::parse((0..count).map(|n| format!("2001:db8::{n}")));
        assert!(list(1024).is_ok() && list(1025).is_err());
    }
}
