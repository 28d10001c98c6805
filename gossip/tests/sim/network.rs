//! The simulated network: delay, loss, partitions and dishonest relays.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use gossip::sync::{SyncReply, SyncRequest, decode_push, encode_push};
use gossip::{NodeId, Payload, Record, Transmit};
use rand::RngExt;
use rand::rngs::StdRng;

/// A message in transit.
pub(crate) enum Delivery {
    Swim {
        from: NodeId,
        to: NodeId,
        packet: Vec<u8>,
    },
    Push {
        from: NodeId,
        to: NodeId,
        records: Vec<Record>,
    },
    Request {
        from: NodeId,
        to: NodeId,
        request: SyncRequest,
    },
    Reply {
        from: NodeId,
        to: NodeId,
        reply: SyncReply,
    },
    /// `asker` learns that `to` did not answer.
    Failed {
        asker: NodeId,
        to: NodeId,
    },
}

/// Modifies a reply in transit, to simulate a dishonest relay.
pub(crate) type Lie = fn(&mut SyncReply);

pub(crate) struct Network {
    /// The fraction of SWIM packets that are lost.
    pub(crate) loss: f64,
    /// The fraction of pushes that are lost.
    pub(crate) push_loss: f64,
    /// The one-way delay.
    pub(crate) delay_ms: std::ops::Range<u64>,
    /// Each host's side of a partition. The default is 0.
    pub(crate) sides: BTreeMap<NodeId, u8>,
    /// Hosts that no push reaches.
    pub(crate) deaf_to_push: BTreeSet<NodeId>,
    /// Hosts whose replies are changed.
    pub(crate) liars: BTreeMap<NodeId, Lie>,
    /// How many requests of each kind were delivered.
    pub(crate) requests: BTreeMap<&'static str, usize>,
    /// The pairs between which a request was delivered, the requester first.
    pub(crate) asked: BTreeSet<(NodeId, NodeId)>,
    /// How many summaries each reply to a comparison had, unless it was "equal".
    pub(crate) summaries: Vec<usize>,
    /// Hosts that cannot connect to each other. Their SWIM packets are still delivered, to simulate
    /// indirect probes.
    pub(crate) behind_nat: BTreeSet<NodeId>,
    under_way: BTreeMap<(Instant, u64), Delivery>,
    next: u64,
}

impl Network {
    pub(crate) fn new() -> Self {
        Self {
            loss: 0.0,
            push_loss: 0.0,
            delay_ms: 1..10,
            sides: BTreeMap::new(),
            deaf_to_push: BTreeSet::new(),
            liars: BTreeMap::new(),
            requests: BTreeMap::new(),
            asked: BTreeSet::new(),
            summaries: Vec::new(),
            behind_nat: BTreeSet::new(),
            under_way: BTreeMap::new(),
            next: 0,
        }
    }

    pub(crate) fn next_at(&self) -> Option<Instant> {
        self.under_way.keys().next().map(|(at, _)| *at)
    }

    /// The next delivery that is due by `now`, after applying partitions and dishonest relays.
    pub(crate) fn take(&mut self, now: Instant) -> Option<Delivery> {
        loop {
            let entry = self.under_way.first_entry().filter(|entry| entry.key().0 <= now)?;
            let mut delivery = entry.remove();
            match &mut delivery {
                Delivery::Swim { from, to, .. } | Delivery::Push { from, to, .. } => {
                    if self.is_cut(*from, *to) {
                        continue;
                    }
                }
                Delivery::Request { from, to, .. } if self.is_cut(*from, *to) => {
                    let (asker, to) = (*from, *to);
                    self.put(now + GIVES_UP, Delivery::Failed { asker, to });
                    continue;
                }
                Delivery::Reply { from, to, .. } if self.is_cut(*from, *to) => {
                    let (asker, to) = (*to, *from);
                    self.put(now + GIVES_UP, Delivery::Failed { asker, to });
                    continue;
                }
                Delivery::Request { from, to, request } => {
                    self.asked.insert((*from, *to));
                    *self.requests.entry(name(request)).or_default() += 1;
                    // Encode and decode the request, to apply the wire format's limits.
                    let bytes = request.encode();
                    *request = SyncRequest::decode(&bytes).expect("a request within bounds");
                }
                Delivery::Reply { from, reply, .. } => {
                    if let SyncReply::Summaries(summaries) = reply {
                        self.summaries.push(summaries.len());
                    }
                    if let Some(lie) = self.liars.get(from) {
                        lie(reply);
                    }
                    *reply = SyncReply::decode(&reply.encode()).expect("a reply within bounds");
                }
                Delivery::Failed { .. } => {}
            }
            return Some(delivery);
        }
    }

    /// Queues a replica's outgoing messages.
    pub(crate) fn send(
        &mut self,
        now: Instant,
        rng: &mut StdRng,
        from: NodeId,
        transmit: Transmit,
    ) {
        let to = transmit.to;
        let is_blocked = self.behind_nat.contains(&from) && self.behind_nat.contains(&to);
        let delivery = match transmit.what {
            Payload::Swim(_) if rng.random_bool(self.loss) => return,
            Payload::Swim(packet) => Delivery::Swim { from, to, packet: packet.to_vec() },
            Payload::Request(_) if is_blocked => return self.fail(now, from, to),
            Payload::Push(_) if is_blocked || self.deaf_to_push.contains(&to) => return,
            Payload::Push(_) if rng.random_bool(self.push_loss) => return,
            Payload::Push(records) => {
                let records = decode_push(&encode_push(&records)).expect("a push within bounds");
                Delivery::Push { from, to, records }
            }
            Payload::Request(request) => Delivery::Request { from, to, request },
        };
        self.put_delayed(now, rng, delivery);
    }

    pub(crate) fn put_delayed(&mut self, now: Instant, rng: &mut StdRng, delivery: Delivery) {
        let delay = Duration::from_millis(rng.random_range(self.delay_ms.clone()));
        self.put(now + delay, delivery);
    }

    /// Schedules the failure of a request to an unreachable peer.
    pub(crate) fn fail(&mut self, now: Instant, asker: NodeId, to: NodeId) {
        self.put(now + GIVES_UP, Delivery::Failed { asker, to });
    }

    fn put(&mut self, at: Instant, delivery: Delivery) {
        self.under_way.insert((at, self.next), delivery);
        self.next += 1;
    }

    fn is_cut(&self, a: NodeId, b: NodeId) -> bool {
        let side = |node| self.sides.get(node).copied().unwrap_or_default();
        side(&a) != side(&b)
    }
}

fn name(request: &SyncRequest) -> &'static str {
    match request {
        SyncRequest::Compare { .. } => "compare",
        SyncRequest::CompareBuckets { .. } => "buckets",
        SyncRequest::Range { .. } | SyncRequest::Ranges { .. } => "range",
        SyncRequest::Listing { .. } => "listing",
        SyncRequest::Fetch { .. } => "fetch",
    }
}

/// The timeout of a connection attempt.
const GIVES_UP: Duration = Duration::from_secs(3);
