//! Fuzz targets for the decoders of this crate. `fuzz/README.md` describes their interface.

pub mod record;

#[cfg(feature = "net")]
pub use crate::net::fuzz as message;
pub use crate::sealed::fuzz as datagram;

#[cfg(test)]
#[path = "../../fuzz/mutate.rs"]
mod mutate;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::body::Kind;

    #[test]
    fn mutated_records_round_trip_or_are_rejected() {
        mutate::check(record::seeds(), record::run, 4_000);
    }

    #[test]
    fn every_record_kind_has_a_seed() {
        let seeded: Vec<u16> = record::drafts().iter().map(|draft| draft.kind).collect();
        for kind in (0..=u16::MAX).filter_map(Kind::from_u16) {
            assert!(seeded.contains(&(kind as u16)), "add a {kind:?} to fuzz::record::drafts");
        }
    }

    #[cfg(feature = "net")]
    #[test]
    fn mutated_messages_never_add_a_forged_record() {
        mutate::check(message::seeds(), message::run, 400);
    }

    #[test]
    fn mutated_datagrams_are_never_replayed_or_amplified() {
        mutate::check(datagram::seeds(), datagram::run, 300);
    }
}
