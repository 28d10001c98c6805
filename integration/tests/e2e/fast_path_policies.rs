//! A property test: the eBPF programs pass no packet that the nftables policies deny.
//!
//! Hosts 1 and 2 have the fast path, and hosts 3 and 4 have it turned off. Each pair has endpoints
//! with the same labels, which exchange the same random packets while the policies change.
//! `OVERLAYD_FAST_PATH_SEED` chooses the packets and the policies.
//!
//! The first pair must deliver a subset of what the second delivers, with one exception. Conntrack's
//! verdict on an irregular TCP sequence, such as SYNs from both ends, depends on which segments it
//! has seen. Such a segment is excused if nftables still accepts an earlier SYN of its flow.

mod flow;
pub(crate) mod raw;

use std::collections::BTreeSet;
use std::env;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Host, Lab, Namespace, Sandbox, Scenario, eventually};

use crate::dice::Dice;
use crate::fast_path_routed::{allow, elements, routers};
use flow::Flow;
use raw::{Packet, RawSocket};

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new("fast_path_policies::pass_nothing_that_nftables_denies", 4, |lab| {
            compare(lab, 2)
        }),
        Scenario::new("fast_path_policies::pass_nothing_denied_in_many_cases", 4, |lab| {
            compare(lab, 40)
        })
        .full_tier(),
    ]
}

const SOON: Duration = Duration::from_secs(20);
/// The endpoints on each pair of hosts. They alternate between the hosts.
const ROLES: usize = 3;
/// The flows that start in each case. They continue in the next case.
const FLOWS: usize = 200;
/// The packets of a flow in each case.
const STEPS: usize = 7;

/// Keeps an endpoint's kernel from tracking and answering the generated packets.
const SILENT: &str = "
add table inet ovt
add chain inet ovt in { type filter hook prerouting priority -500; }
add chain inet ovt out { type filter hook output priority -500; }
add rule inet ovt in notrack
add rule inet ovt out notrack tcp urgptr 0 drop
add rule inet ovt out icmp type destination-unreachable drop
add rule inet ovt out icmpv6 type destination-unreachable drop";

/// Records the IDs of the packets that reach a router.
const RECORD: &str = "
add table inet ovt; delete table inet ovt; add table inet ovt
add set inet ovt routed { typeof @th,144,16; flags dynamic; }
add chain inet ovt c { type filter hook forward priority -500; }
add rule inet ovt c meta l4proto { tcp, udp } add @routed { @th,144,16 }";

fn compare(lab: &Lab, cases: usize) -> Result<()> {
    let seed = env::var("OVERLAYD_FAST_PATH_SEED").map_or(Ok(1), |text| text.parse());
    let seed = seed.context("OVERLAYD_FAST_PATH_SEED is not a number")?;
    let dice = &mut Dice(seed);
    for (host, mode) in lab.hosts().iter().zip(["on", "on", "off", "off"]) {
        host.configure("fast_path", Some(mode))?;
    }
    lab.form_cluster()?;
    lab.host(1).overlayd(&["network", "create", "app"])?.ok()?;
    let (mut fast, mut off) = (Pair::start(&lab.hosts()[..2])?, Pair::start(&lab.hosts()[2..])?);
    let (mut policies, mut flows) = (Vec::new(), Vec::new());
    let (mut skipped, mut denied, mut excused) = (0, 0, 0);
    for case in 0..cases {
        change_policies(lab, dice, &mut policies)?;
        fast.reset()?;
        off.reset()?;
        flows.drain(..flows.len().saturating_sub(FLOWS));
        for number in case * FLOWS..(case + 1) * FLOWS {
            flows.push(Flow::new(dice, number.try_into()?));
        }
        // Flows take turns, so that a packet has arrived before the next one of its flow is sent.
        let mut sent = Vec::new();
        for index in (0..flows.len()).cycle().take(STEPS * flows.len()) {
            let (flow, id) = (&mut flows[index], u16::try_from(sent.len() + 1)?);
            let (roles, packet) = flow.next(dice, id);
            fast.send(flow.socket, roles, &packet)?;
            off.send(flow.socket, roles, &packet)?;
            sent.push((id, index));
        }
        let what = format!("OVERLAYD_FAST_PATH_SEED={seed}, case {case}, {policies:?}");
        let (routed, lifted) = (fast.routed()?, off.routed()?);
        eventually(&what, SOON, || {
            fast.receive();
            off.receive();
            for &(id, index) in &sent {
                if !fast.delivered.contains(&id) || off.delivered.contains(&id) {
                    continue;
                }
                let (flow, probe) = (&flows[index], u16::MAX - id);
                for (roles, syn) in flow.irregular_syns_before(id) {
                    let syn = Packet { id: probe, ..syn };
                    fast.send(flow.socket, roles, &syn)?;
                    off.send(flow.socket, roles, &syn)?;
                }
                ensure!(off.delivered.contains(&probe), "only the fast path passed {id} of {flow}");
            }
            Ok(())
        })?;
        excused += fast.delivered.difference(&off.delivered).count();
        skipped += (&lifted - &routed).intersection(&fast.delivered).count();
        denied += lifted.difference(&off.delivered).count();
    }
    let summary =
        format!("packets: {skipped} skipped the routers, {denied} denied, {excused} excused");
    ensure!(skipped.min(denied) >= cases * 50 && excused <= cases * 10, "{summary}");
    eprintln!("{summary}");
    Ok(())
}

#[derive(Debug)]
struct Policy {
    id: String,
    from: String,
    to: String,
}

/// Replaces up to two of four policies, and waits until every host enforces the result.
fn change_policies(lab: &Lab, dice: &mut Dice, policies: &mut Vec<Policy>) -> Result<()> {
    let removed: Vec<_> = (0..policies.len().min(1 + dice.roll(2)))
        .map(|_| policies.swap_remove(dice.roll(policies.len())))
        .collect();
    while policies.len() < 4 {
        let from = dice.pick(&["*", "role=0", "role=1", "role=2"]).to_owned();
        let ports =
            dice.pick(&["", "", ":80", ":80/udp", ":81,32767,80/udp", ":80,32768,32768/udp"]);
        let to = format!("role={}{ports}", dice.roll(ROLES));
        if !policies.iter().chain(&removed).any(|policy| policy.from == from && policy.to == to) {
            policies.push(Policy { id: allow(lab, "app", &from, &to)?, from, to });
        }
    }
    for policy in removed {
        lab.host(1).overlayd(&["policy", "rm", &policy.id])?.ok()?;
    }
    lab.converged()
}

/// Two hosts with an endpoint for each role.
struct Pair {
    routers: Vec<Namespace>,
    /// By role and [`Flow::socket`].
    sockets: Vec<Vec<RawSocket>>,
    delivered: BTreeSet<u16>,
    _sandboxes: Vec<Sandbox>,
}

impl Pair {
    fn start(hosts: &[Host]) -> Result<Self> {
        let (mut sandboxes, mut sockets) = (Vec::new(), Vec::new());
        for (role, host) in (0..ROLES).zip(hosts.iter().cycle()) {
            let (name, label) = (format!("{}-{role}", host.name()), format!("role={role}"));
            let sandbox = host.run_with("app", &name, &["--label", &label], &["sleep", "3600"])?;
            let netns = Namespace::of_process(sandbox.pid());
            netns.exec(&["nft", SILENT])?;
            let open = |index: usize| {
                RawSocket::new(&netns, [sandbox.v4(), sandbox.v6()][index % 2].parse()?, index < 2)
            };
            sockets.push((0..4).map(open).collect::<Result<_>>()?);
            sandboxes.push(sandbox);
        }
        for host in hosts {
            eventually("the hosts have probed each other", SOON, || {
                let state = &host.local_status()?["fast_path"];
                ensure!(state["mode"] == "off" || state["remote_endpoints"] != 0, "{state}");
                Ok(())
            })?;
        }
        Ok(Self {
            routers: routers(hosts),
            sockets,
            delivered: BTreeSet::new(),
            _sandboxes: sandboxes,
        })
    }

    fn reset(&mut self) -> Result<()> {
        self.receive();
        self.delivered.clear();
        self.routers.iter().try_for_each(|netns| netns.exec(&["nft", RECORD]).map(drop))
    }

    fn send(&mut self, socket: usize, roles: [usize; 2], packet: &Packet) -> Result<()> {
        let [from, to] = roles.map(|role| &self.sockets[role][socket]);
        from.send(to.address, packet)?;
        self.delivered.extend(to.received());
        Ok(())
    }

    fn receive(&mut self) {
        self.delivered.extend(self.sockets.iter().flatten().flat_map(RawSocket::received));
    }

    /// The IDs of the packets that have reached either router.
    fn routed(&self) -> Result<BTreeSet<u16>> {
        let mut ids = BTreeSet::new();
        for netns in &self.routers {
            for id in elements(netns, "inet ovt routed")? {
                ids.insert(serde_json::from_value(id)?);
            }
        }
        Ok(ids)
    }
}
