//! The Internet checksum (RFC 1071), over words in memory order.

/// The unfolded sum of some words.
pub fn sum_words<const COUNT: usize>(words: &[u32; COUNT]) -> u64 {
    words.iter().map(|word| u64::from(*word)).sum()
}

/// Folds and complements a sum of less than 2^47. The result is 0 if the data includes a valid
/// checksum.
pub const fn finish(sum: u64) -> u16 {
    let sum = (sum & 0xffff) + (sum >> 16);
    let sum = (sum & 0xffff) + (sum >> 16);
    !(sum + (sum >> 16)) as u16
}
