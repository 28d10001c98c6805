//! Binds published host ports, passes the sockets to the keeper, and retries ports that are in use.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::AsFd;
use std::time::Duration;

use tokio::time::Instant;

use super::{ClientError, request};
use crate::bind::{BINDING, BindOutcome, bind_all};
use crate::frames::Frames;
use crate::message::{PortSockets, Request};
use crate::ports::{HoldFailure, HostPort};

/// The ports that the keeper is known to hold, and the reasons why it cannot hold the others.
pub(super) struct Ports {
    pub(super) held: BTreeSet<HostPort>,
    pub(super) refused: BTreeMap<HostPort, HoldFailure>,
    /// The ports that the last pass tried to bind.
    tried: BTreeSet<HostPort>,
    /// When port owners were last looked up. `None` forces a lookup at the next attempt.
    last_owner_lookup: Option<Instant>,
}

impl Ports {
    /// Starts from the ports that the keeper reports.
    pub(super) fn held(held: BTreeSet<HostPort>) -> Self {
        Self { held, refused: BTreeMap::new(), tried: BTreeSet::new(), last_owner_lookup: None }
    }

    /// Makes the keeper hold exactly the wanted ports, except those that cannot be bound.
    pub(super) async fn bring_to(
        &mut self,
        frames: &mut Frames,
        wanted: &BTreeSet<HostPort>,
    ) -> Result<(), ClientError> {
        // Release first: a port on one address conflicts with the same port on the wildcard
        // address.
        let gone: BTreeSet<_> = self.held.difference(wanted).copied().collect();
        if !gone.is_empty() {
            request(frames, &Request::Release { ports: gone }, &[]).await?;
            self.held.retain(|port| wanted.contains(port));
        }
        self.refused.retain(|port, _| wanted.contains(port));
        let missing: BTreeSet<_> = wanted.difference(&self.held).copied().collect();
        // A bind takes microseconds, but finding a port's owner scans all processes.
        let find_owners = !missing.is_subset(&self.tried)
            || self.last_owner_lookup.is_none_or(|last| last.elapsed() >= OWNER_LOOKUP_INTERVAL);
        if find_owners {
            self.last_owner_lookup = Some(Instant::now());
        }
        self.tried.clone_from(&missing);
        for ports in missing.into_iter().collect::<Vec<_>>().chunks(PORTS_AT_ONCE) {
            self.hold(frames, ports.iter().copied().collect(), find_owners).await?;
        }
        Ok(())
    }

    async fn hold(
        &mut self,
        frames: &mut Frames,
        ports: BTreeSet<HostPort>,
        find_owners: bool,
    ) -> Result<(), ClientError> {
        let _binding = BINDING.lock().await;
        let binding = tokio::task::spawn_blocking(move || bind_all(&ports, find_owners)).await;
        let mut bound = Vec::new();
        for (port, became) in binding.expect("binding does not panic") {
            let reason = match became {
                BindOutcome::Here(sockets) => {
                    bound.push((port, sockets));
                    continue;
                }
                BindOutcome::StillTaken => {
                    if !self.refused.contains_key(&port) {
                        self.last_owner_lookup = None;
                    }
                    continue;
                }
                BindOutcome::Elsewhere => None,
                BindOutcome::Taken(owner) => Some(HoldFailure::Taken { by: owner.to_string() }),
                BindOutcome::Failed(error) => {
                    Some(HoldFailure::Failed { error: error.to_string() })
                }
            };
            match reason {
                Some(reason) => self.refused.insert(port, reason),
                None => self.refused.remove(&port),
            };
        }
        if bound.is_empty() {
            return Ok(());
        }
        let sizes = bound.iter().map(|(port, sockets)| PortSockets {
            port: *port,
            count: u8::try_from(sockets.len()).expect("one per family"),
        });
        let hold = Request::Hold { ports: sizes.collect() };
        let sockets = bound.iter().flat_map(|(_, sockets)| sockets);
        let descriptors: Vec<_> = sockets.map(AsFd::as_fd).collect();
        match request(frames, &hold, &descriptors).await {
            Ok(()) => {
                self.refused.retain(|port, _| bound.iter().all(|(held, _)| held != port));
                self.held.extend(bound.iter().map(|(port, _)| *port));
            }
            Err(ClientError::Refused { reason }) => {
                let failed = HoldFailure::Failed {
                    error: format!("the keeper rejected the request: {reason}"),
                };
                self.refused.extend(bound.iter().map(|(port, _)| (*port, failed.clone())));
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }
}

/// How often the owners of unavailable ports are looked up.
const OWNER_LOOKUP_INTERVAL: Duration = Duration::from_secs(10);
/// Ports per request. Each has at most two sockets, and a frame holds 253 descriptors.
const PORTS_AT_ONCE: usize = 100;
