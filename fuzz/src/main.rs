//! The libFuzzer driver. `FUZZ_TARGET` selects the target, and its seeds are written to the
//! directory `FUZZ_CORPUS` at startup.

#![no_main]

use std::path::PathBuf;
use std::sync::LazyLock;
use std::{env, fs};

/// A target's seeds, and the function that runs one input. An input is a sequence of messages.
type Target = (fn() -> Vec<Vec<Vec<u8>>>, fn(&[Vec<u8>]) -> bool);

static TARGET: LazyLock<Target> =
    LazyLock::new(|| match env::var("FUZZ_TARGET").expect("FUZZ_TARGET is set").as_str() {
        "record" => (gossip::fuzz::record::seeds, gossip::fuzz::record::run),
        "message" => (gossip::fuzz::message::seeds, gossip::fuzz::message::run),
        "datagram" => (gossip::fuzz::datagram::seeds, gossip::fuzz::datagram::run),
        "keeper" => (keeper::fuzz::seeds, keeper::fuzz::run),
        "dns" => (dns::server::fuzz::seeds, dns::server::fuzz::run),
        "wireguard" => (wireguard::fuzz::seeds, wireguard::fuzz::run),
        "stage" => (fastpath_core::stage::fuzz::seeds, fastpath_core::stage::fuzz::run),
        "compose" => (compose::fuzz::compose::seeds, compose::fuzz::compose::run),
        "dotenv" => (compose::fuzz::dotenv::seeds, compose::fuzz::dotenv::run),
        other => panic!("unknown target {other}: see fuzz/README.md"),
    });

/// Separates the messages of an input. Unlike a length prefix, it survives a mutation that inserts
/// or deletes bytes.
const SEPARATOR: &[u8] = b"\xa5NXT";

libfuzzer_sys::fuzz_target!(init: write_seeds(), |data: &[u8]| {
    TARGET.1(&split(data));
});

fn write_seeds() {
    let corpus = PathBuf::from(env::var_os("FUZZ_CORPUS").expect("FUZZ_CORPUS is set"));
    for (number, seed) in TARGET.0().into_iter().enumerate() {
        let path = corpus.join(format!("seed-{number}"));
        fs::write(path, seed.join(SEPARATOR)).expect("the corpus directory is writable");
    }
}

fn split(mut data: &[u8]) -> Vec<Vec<u8>> {
    let mut messages = Vec::new();
    while let Some(at) = data.windows(SEPARATOR.len()).position(|window| window == SEPARATOR) {
        messages.push(data[..at].to_vec());
        data = &data[at + SEPARATOR.len()..];
    }
    messages.push(data.to_vec());
    messages
}
