//! Steady writes through the published port of each host, and their results.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{fmt, thread};

use anyhow::{Result, ensure};
use integration::{Host, HttpClient, Lab, Namespace, eventually};

use super::time_of_day;

/// One client for each host. They stop when this is dropped.
pub(crate) struct Load(Arc<Mutex<Ledger>>);

#[derive(Default)]
struct Ledger {
    /// Each request writes the next row, from 1.
    last_row: u64,
    in_flight: BTreeSet<u64>,
    acknowledged: BTreeSet<u64>,
    /// The last row before the current fault, if there is one.
    fault_start: Option<u64>,
    /// The last row that was sent before the latest recovery.
    fault_end: u64,
    failed_in_faults: usize,
    /// The failures that no fault explains.
    lost: Vec<String>,
}

impl Load {
    pub(crate) fn start(lab: &Lab, hosts: &[Host]) -> Result<Self> {
        let load = Self(Arc::default());
        for host in hosts {
            let address = host.address().parse()?;
            let fabric = lab.fabric().clone();
            let ledger = Arc::downgrade(&load.0);
            thread::spawn(move || {
                while let Some(ledger) = ledger.upgrade() {
                    Self(ledger).write_row(&fabric, address);
                    thread::sleep(PAUSE);
                }
            });
        }
        Ok(load)
    }

    pub(crate) fn allow_failures(&self) {
        let mut ledger = self.ledger();
        ledger.fault_start = Some(ledger.last_row);
    }

    /// Requires all new requests to succeed. Returns how many have failed during the fault.
    pub(crate) fn forbid_failures(&self) -> usize {
        let mut ledger = self.ledger();
        let Some(start) = ledger.fault_start.take() else { return 0 };
        ledger.fault_end = ledger.last_row;
        (start + 1..=ledger.last_row)
            .filter(|row| !ledger.acknowledged.contains(row) && !ledger.in_flight.contains(row))
            .count()
    }

    pub(crate) fn acknowledged(&self) -> BTreeSet<u64> {
        self.ledger().acknowledged.clone()
    }

    /// Waits for the open requests and several new ones. Fails if any has failed outside a fault.
    pub(crate) fn has_lost_nothing(&self) -> Result<()> {
        let awaited = self.ledger().last_row + NEW_REQUESTS;
        let ended = eventually("the requests continue", TIMEOUT * 2, || {
            let ledger = self.ledger();
            ensure!(*ledger.in_flight.first().unwrap_or(&ledger.last_row) > awaited);
            Ok(())
        });
        let lost = &self.ledger().lost;
        ensure!(
            lost.is_empty(),
            "{} requests failed outside a fault:\n{}",
            lost.len(),
            lost.join("\n")
        );
        ended
    }

    fn write_row(&self, from: &Namespace, to: IpAddr) {
        let mut ledger = self.ledger();
        ledger.last_row += 1;
        let row = ledger.last_row;
        ledger.in_flight.insert(row);
        drop(ledger);

        let sent = time_of_day();
        let response = get(from, to, &format!("/write/{row}"));

        let mut ledger = self.ledger();
        ledger.in_flight.remove(&row);
        match response {
            Ok(_) => drop(ledger.acknowledged.insert(row)),
            Err(_) if ledger.fault_start.is_some() || row <= ledger.fault_end => {
                ledger.failed_in_faults += 1
            }
            Err(error) => ledger.lost.push(format!("{sent} to {to}: {error:#}")),
        }
    }

    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Display for Load {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ledger = self.ledger();
        write!(
            f,
            "writes: {} acknowledged, {} failed during faults, {} failed at other times",
            ledger.acknowledged.len(),
            ledger.failed_in_faults,
            ledger.lost.len()
        )
    }
}

/// Requests a page of the web service through Traefik, on a new connection.
pub(crate) fn get(from: &Namespace, to: IpAddr, path: &str) -> Result<String> {
    HttpClient::connect(from, SocketAddr::new(to, 80), TIMEOUT)?.get("shop.example", path)
}

const NEW_REQUESTS: u64 = 12;
const PAUSE: Duration = Duration::from_millis(500);
const TIMEOUT: Duration = Duration::from_secs(20);
