//! Token files as people save them, and secrets in messages.

use gossip::{ClusterId, JoinToken};

use super::{file, read};
use crate::secret::read_token_file;
use crate::{Config, ConfigError, Flags};

fn token(seed: u8) -> String {
    JoinToken::new(ClusterId::from_bytes([7; 32]), [seed; 32]).to_string()
}

#[test]
fn the_token_is_found_in_whatever_was_saved() {
    let (token, old) = (token(1), token(2));
    for text in [
        format!("\u{feff}{token}\r\n"),
        format!("\r\n  \"{token}\" \r\n\r\n"),
        format!("export OVERLAYD_TOKEN='{token}'\n"),
        format!("{{\"secret\": \"{token}\"}}"),
        format!("# expired: {old}\ntoken: {token} # workers\n"),
        format!("    overlayd join 192.0.2.1 --token {token}\n"),
        format!("overlayd join ovl1-a --token {token}\n"),
        format!("# overlayd join 192.0.2.1 --token={token}\n"),
        format!("{}\n{}\n", &token[..80], &token[80..]),
        format!("{token}\n{token}\n"),
    ] {
        let utf16 = |unit: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(unit).collect();
        for bytes in [text.clone().into_bytes(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
            let (_dir, path) = file(bytes);
            assert_eq!(read_token_file(&path).expect(&text), token, "{text}");
        }
    }
}

#[test]
fn neither_of_two_tokens_is_picked() {
    let (_dir, path) = file(format!("managers: {}\n\nworkers: {}\n", token(1), token(2)));
    let Err(ConfigError::Tokens { source, .. }) = read_token_file(&path) else {
        panic!("a worker could join as a manager");
    };
    assert!(source.to_string().contains("lines 1 and 3"), "{source}");
}

#[test]
fn a_misplaced_secret_is_not_printed() {
    let (token, tsig) = (token(1), "MDEyMzQ1Njc4OWFiY2RlZg");
    let seed = token.rsplit('-').next().expect("three parts");
    let files = [
        token.clone(),
        format!("{token}: x"),
        format!("token: {token}"),
        format!("name: *{token}"),
        format!("join: 192.0.2.1 --token {token}"),
        format!("advertise: {token}"),
        format!("dns: {{upstreams: hmac-sha256:ns2:{tsig}==}}"),
        format!("dns: {{ttl: 5, hmac-sha256:ns2:{tsig}==}}"),
        format!("dns: {{transfer_keys: 'key ns2 {{ secret \"{tsig}==\"; }};'}}"),
    ];
    let mut errors: Vec<_> = files.iter().map(|text| read(text).expect_err(text)).collect();
    errors.push(read_token_file(token.as_ref()).expect_err("no such file").to_string());
    let flags = Flags { join: Some(vec![token.clone()]), ..Flags::default() };
    errors.push(flags.set(&mut Config::default()).expect_err("not a peer").to_string());
    for error in errors {
        assert!(!error.contains(seed) && !error.contains(tsig), "{error}");
    }
}
