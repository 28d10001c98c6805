//! The Internet checksum (RFC 1071).
//!
//! Userspace WireGuard computes it for every packet, so the functions are `#[inline]` and sum eight
//! bytes at a time.

/// Sums 16-bit words without folding the carries. An odd last byte is padded with zero.
///
/// Words are read in native byte order. The result is the same in either order, because [`fold`]
/// writes it in that order too.
#[inline]
pub fn sum(bytes: &[u8]) -> u64 {
    let halves = |eight: [u8; 8]| {
        let word = u64::from_ne_bytes(eight);
        (word & 0xffff_ffff) + (word >> 32)
    };
    let (words, rest) = bytes.as_chunks();
    let mut last = [0; 8];
    last[..rest.len()].copy_from_slice(rest);
    let mut total = halves(last);
    for word in words {
        total += halves(*word);
    }
    total
}

/// Converts a number, such as a length in a pseudo-header, to a term that can be added to a
/// [`sum`].
#[inline]
pub fn word(number: u16) -> u64 {
    u64::from(number.to_be())
}

/// Folds a sum to 16 bits without complementing it. Checksum offload expects this partial checksum
/// in the packet.
#[inline]
pub fn fold(mut sum: u64) -> [u8; 2] {
    while sum >> 16 != 0 {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    #[expect(clippy::cast_possible_truncation, reason = "the sum was folded to 16 bits")]
    (sum as u16).to_ne_bytes()
}

/// Returns the checksum as it appears in a packet. Zero becomes `0xffff`, because zero means "no
/// checksum" in UDP.
#[inline]
pub fn finish(total: u64) -> [u8; 2] {
    match fold(total).map(|byte| !byte) {
        [0, 0] => [0xff, 0xff],
        checksum => checksum,
    }
}

/// Whether a sum that includes the checksum field shows a valid checksum.
#[inline]
pub fn is_valid(total: u64) -> bool {
    fold(total) == [0xff, 0xff]
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn matches_the_rfc_example() {
        let bytes = [0x00, 0x01, 0xf2, 0x03, 0xf4, 0xf5, 0xf6, 0xf7];
        assert_eq!(fold(sum(&bytes)), [0xdd, 0xf2]);
        assert_eq!(finish(sum(&bytes)), [0x22, 0x0d]);
    }

    proptest! {
        #[test]
        fn matches_a_word_by_word_sum(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let mut plain = 0u32;
            for pair in bytes.chunks(2) {
                plain += u32::from(u16::from_be_bytes([pair[0], *pair.get(1).unwrap_or(&0)]));
                plain = (plain & 0xffff) + (plain >> 16);
            }
            let [a, b] = fold(sum(&bytes));
            prop_assert_eq!(u32::from(u16::from_be_bytes([a, b])), plain);
            let mut sealed = bytes.clone();
            if sealed.len() % 2 == 0 {
                sealed.extend(finish(sum(&bytes)));
                prop_assert!(is_valid(sum(&sealed)));
            }
        }
    }
}
