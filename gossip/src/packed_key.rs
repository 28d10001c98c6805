//! [`PackedKey`]: the form in which a log's indexes hold a [`RecordKey`].

use std::cmp::Ordering;
use std::sync::Arc;

use crate::record::{Record, RecordKey};

/// A compact [`RecordKey`] with the same sort order. Short keys, such as ids, are stored inline,
/// and cloning never allocates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PackedKey {
    Short { kind: u16, len: u8, bytes: [u8; SHORT] },
    Long { kind: u16, bytes: Arc<[u8]> },
}

impl PackedKey {
    pub(crate) fn new(kind: u16, key: &[u8]) -> Self {
        if key.len() > SHORT {
            return Self::Long { kind, bytes: key.into() };
        }
        let mut bytes = [0; SHORT];
        bytes[..key.len()].copy_from_slice(key);
        Self::Short { kind, len: key.len() as u8, bytes }
    }

    /// [`Record::record_key`], packed.
    pub(crate) fn of(record: &Record) -> Self {
        if record.is_authority() {
            Self::from(&record.record_key())
        } else {
            Self::new(record.kind, record.key())
        }
    }

    /// The kind and the key.
    pub(crate) fn parts(&self) -> (u16, &[u8]) {
        match self {
            Self::Short { kind, len, bytes } => (*kind, &bytes[..usize::from(*len)]),
            Self::Long { kind, bytes } => (*kind, bytes),
        }
    }
}

impl From<&RecordKey> for PackedKey {
    fn from((kind, key): &RecordKey) -> Self {
        Self::new(*kind, key)
    }
}

impl Ord for PackedKey {
    fn cmp(&self, other: &Self) -> Ordering {
        self.parts().cmp(&other.parts())
    }
}

impl PartialOrd for PackedKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// The longest key that `Short` can hold without being larger than `Long`.
const SHORT: usize = 20;

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// The sort order must match that of `RecordKey`, because live roots are hashed in it.
        #[test]
        fn packing_keeps_the_order(
            prefix in vec(0..2_u8, 0..2 * SHORT),
            ends in [(0..2_u16, vec(0..2_u8, 0..3)), (0..2_u16, vec(0..2_u8, 0..3))],
        ) {
            let [a, b] = ends.map(|(kind, end)| (kind, [prefix.clone(), end].concat()));
            let [packed_a, packed_b] = [&a, &b].map(PackedKey::from);
            prop_assert_eq!(packed_a.cmp(&packed_b), a.cmp(&b));
            prop_assert_eq!(packed_a == packed_b, a == b);
        }
    }
}
