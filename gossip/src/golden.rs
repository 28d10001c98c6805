//! Golden bytes: the encoding of every record kind and every message, pinned in `golden/bytes.txt`.
//!
//! Released builds read these bytes, so a line never changes. `OVERLAYD_GOLDEN=append` adds the
//! lines of new samples.

mod records;

use std::fmt::Debug;
use std::io::Write as _;

use data_encoding::HEXLOWER;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::genesis::{self, GenesisParams};
use crate::{Hlc, NodeKey, Record, wire};

/// Asserts that `bytes` are those pinned under `name`.
#[track_caller]
pub(crate) fn check(name: &str, bytes: &[u8]) {
    let hex = HEXLOWER.encode(bytes);
    let mut lines = include_str!("golden/bytes.txt").lines();
    match lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')) {
        Some(pinned) => assert_eq!(hex, pinned, "the encoding of {name} has changed"),
        None if std::env::var("OVERLAYD_GOLDEN").is_ok_and(|mode| mode == "append") => {
            let path = concat!(env!("CARGO_MANIFEST_DIR"), "/src/golden/bytes.txt");
            let mut file = std::fs::File::options().append(true).open(path).unwrap();
            file.write_all(format!("{name} {hex}\n").as_bytes()).unwrap();
        }
        None => panic!("{name} is not pinned: run this test with OVERLAYD_GOLDEN=append"),
    }
}

/// Pins one sample of each variant of the enum `T`, in the order of the variants, and checks that
/// each decodes again.
#[track_caller]
pub(crate) fn variants<T: Serialize + DeserializeOwned + Debug>(name: &str, samples: &[T]) {
    for (index, sample) in samples.iter().enumerate() {
        let bytes = wire::encode(sample);
        assert_eq!(usize::from(bytes[0]), index, "{sample:?} is out of order");
        check(&format!("{name}.{index}"), &bytes);
        let decoded = wire::decode::<T, 65_536>(&bytes).unwrap();
        assert_eq!(format!("{decoded:?}"), format!("{sample:?}"));
    }
    // Check that no variant lacks a sample: serde must reject the next variant index as unknown.
    let next = wire::decode::<T, 65_536>(&[u8::try_from(samples.len()).unwrap()]);
    let next = format!("{next:?}");
    assert!(next.contains("variant index"), "{name} has a variant without a sample: {next}");
}

/// The key that signs the samples.
pub(crate) fn key() -> NodeKey {
    NodeKey::from_seed([1; 32])
}

/// A signed genesis record.
pub(crate) fn genesis() -> Record {
    let params = GenesisParams::new("lab", NodeKey::from_seed([2; 32]).public(), [3; 32]);
    genesis::create(params, &key(), Hlc(4)).unwrap().0
}
