//! An upstream DNS server that resolves one name.

use std::net::{Ipv4Addr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context, Result};

use crate::namespace::Namespace;

/// A DNS server with one A record. Other names get NXDOMAIN. It stops when dropped.
#[derive(Debug)]
pub struct NameServer {
    stop: Arc<AtomicBool>,
    asked: Arc<AtomicUsize>,
    thread: Option<JoinHandle<()>>,
}

impl NameServer {
    pub(crate) fn start(
        fabric: &Namespace,
        listen: &str,
        name: &str,
        address: Ipv4Addr,
    ) -> Result<Self> {
        let socket = fabric.within(|| {
            UdpSocket::bind((listen, 53)).context("cannot bind the lab's name server")
        })?;
        socket.set_read_timeout(Some(Duration::from_millis(100)))?;
        let stop = Arc::new(AtomicBool::new(false));
        let asked = Arc::new(AtomicUsize::new(0));
        let (stopped, counted, name) = (stop.clone(), asked.clone(), name.to_owned());
        let thread = thread::spawn(move || {
            let mut query = [0; 1500];
            while !stopped.load(Ordering::Relaxed) {
                let Ok((len, from)) = socket.recv_from(&mut query) else { continue };
                counted.fetch_add(1, Ordering::Relaxed);
                if let Some(reply) = answer(&query[..len], &name, address) {
                    // The client may have exited.
                    let _ = socket.send_to(&reply, from);
                }
            }
        });
        Ok(Self { stop, asked, thread: Some(thread) })
    }

    /// The number of queries received.
    pub fn asked(&self) -> usize {
        self.asked.load(Ordering::Relaxed)
    }
}

impl Drop for NameServer {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Answers a query (RFC 1035, section 4): one A record for `name`, nothing for its other types,
/// NXDOMAIN for other names.
fn answer(query: &[u8], name: &str, address: Ipv4Addr) -> Option<Vec<u8>> {
    let mut labels = Vec::new();
    let mut at = HEADER;
    loop {
        let len = usize::from(*query.get(at)?);
        at += 1;
        if len == 0 {
            break;
        }
        labels.push(String::from_utf8_lossy(query.get(at..at + len)?).to_lowercase());
        at += len;
    }
    let question_end = at + 4;
    let (kind, class) = (query.get(at..at + 2)?, query.get(at + 2..question_end)?);
    let known = labels.join(".") == name;
    let answers = u8::from(known && kind == TYPE_A && class == CLASS_IN);
    let rcode = if known { 0 } else { NXDOMAIN };

    let mut reply = query.get(..2)?.to_vec();
    // Set the flags QR and RA, and copy RD. The counts are one question, `answers` answers, and no
    // other records.
    reply.extend([0x80 | (query.get(2)? & 0x01), 0x80 | rcode, 0, 1, 0, answers, 0, 0, 0, 0]);
    reply.extend(query.get(HEADER..question_end)?);
    if answers == 1 {
        // A pointer to the question's name, A, IN, 60 s, 4 bytes.
        reply.extend([0xc0, 0x0c, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4]);
        reply.extend(address.octets());
    }
    Some(reply)
}

/// Bytes of a DNS header.
const HEADER: usize = 12;
const TYPE_A: [u8; 2] = [0, 1];
const CLASS_IN: [u8; 2] = [0, 1];
const NXDOMAIN: u8 = 3;

#[cfg(test)]
mod tests {
    use super::*;

    const QUERY: &[u8] =
        b"\x12\x34\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00\x03www\x07example\x00\x00\x01\x00\x01";

    #[test]
    fn the_one_name_has_its_address() {
        let reply =
            answer(QUERY, "www.example", Ipv4Addr::new(198, 51, 100, 7)).expect("a whole query");
        assert_eq!(reply[..2], QUERY[..2]);
        assert_eq!(reply[3] & 0x0f, 0);
        assert_eq!(reply[reply.len() - 4..], [198, 51, 100, 7]);
    }

    #[test]
    fn any_other_name_does_not_exist() {
        let reply = answer(QUERY, "mail.example", Ipv4Addr::LOCALHOST).expect("a whole query");
        assert_eq!((reply[3] & 0x0f, reply[7]), (NXDOMAIN, 0));
    }

    #[test]
    fn a_cut_query_gets_no_answer() {
        assert_eq!(answer(&QUERY[..20], "www.example", Ipv4Addr::LOCALHOST), None);
    }
}
