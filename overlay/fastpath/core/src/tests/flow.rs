use proptest::prelude::*;

use super::packets::*;
use crate::flow::{BOTH_SIDES, Candidate, Flow, FlowKey, Verdict};
use crate::frame::Frame;
use crate::tables::Flag;
use crate::wire::{ACK, FIN, RST, SYN, UDP};

/// A packet of a flow between two isolated endpoints, with the entry that it proposes.
struct Packet {
    path: Flow,
    frame: Frame,
}

impl Packet {
    fn request(flags: u8, sequence: u32, acknowledgement: u32) -> Self {
        Self::new(&Sample { flags, sequence, acknowledgement, ..sample() })
    }

    fn reply(flags: u8, sequence: u32, acknowledgement: u32) -> Self {
        Self::new(&Sample { flags, sequence, acknowledgement, ..sample().reversed() })
    }

    fn new(sample: &Sample) -> Self {
        let [from, to] = [sample.source, sample.destination].map(|end| endpoint(end.port().into()));
        let frame = sample.frame();
        Self { path: Candidate::isolated(7, &from, &to, &frame).flow, frame }
    }

    fn confirmed(&self, now: u32) -> Option<Flow> {
        let mut flow = self.path;
        flow.confirm(&self.frame, now).then_some(flow)
    }

    fn verdict(&self, flow: &mut Flow, now: u32) -> Verdict {
        flow.follow(&self.path, &self.frame, now)
    }
}

fn sample() -> Sample {
    Sample::tcp("10.0.0.2:40000", "10.0.0.3:80")
}

fn untracked() -> Flow {
    Flow { is_untracked: Flag::new(true), ..Packet::request(SYN, 0, 0).path }
}

proptest! {
    #[test]
    fn both_directions_have_one_key_and_one_path(sample in samples(), serials: [u32; 2]) {
        prop_assume!(serials[0] != serials[1]);
        let [client, server] = serials.map(endpoint);
        let request = Candidate::isolated(7, &client, &server, &sample.frame());
        let reply = Candidate::isolated(7, &server, &client, &sample.reversed().frame());
        prop_assert_eq!(request.key, reply.key);
        prop_assert!(request.flow.has_path(&reply.flow) && !request.flow.is_request(&reply.flow));
        prop_assert_ne!(request.key, Candidate::isolated(8, &client, &server, &sample.frame()).key);
    }

    #[test]
    fn an_untracked_connection_closes_with_its_last_ack(client: u32, server: u32) {
        let client = |offset: u32| client.wrapping_add(offset);
        let server = |offset: u32| server.wrapping_add(offset);
        let mut flow = untracked();
        for packet in [
            Packet::reply(SYN | ACK, server(0), client(1)),
            Packet::request(ACK, client(1), server(1)),
            Packet::request(FIN | ACK, client(1), server(1)),
            Packet::reply(ACK, server(1), client(2)),
            Packet::reply(FIN | ACK, server(1), client(2)),
            Packet::request(ACK, client(2), server(1)),
        ] {
            prop_assert_eq!(packet.verdict(&mut flow, 0), Verdict::Pass);
        }
        let last = Packet::request(ACK, client(2), server(2));
        prop_assert_eq!(last.verdict(&mut flow, 0), Verdict::PassLast);
    }

    #[test]
    fn only_a_reset_with_the_next_or_the_acknowledged_number_is_exact(start: u32, offset in 0..30_u32) {
        let mut flow = Packet::request(ACK, start, 0).confirmed(0).expect("a bare ACK");
        let data = |sequence| Packet::new(&Sample { sequence, payload: vec![0; 10], ..sample() });
        // The last segment is a retransmission.
        for packet in [
            data(start),
            data(start.wrapping_add(10)),
            Packet::reply(ACK, 0, start.wrapping_add(10)),
            data(start),
        ] {
            prop_assert_eq!(packet.verdict(&mut flow, 0), Verdict::Pass);
        }
        let reset = Packet::request(RST, start.wrapping_add(offset), 0);
        prop_assert_eq!(flow.is_exact_reset(true, &reset.frame), offset == 10 || offset == 20);
    }
}

#[test]
fn an_untracked_connection_cannot_be_opened_from_the_server() {
    for packet in [
        Packet::reply(SYN, 0, 0),
        Packet::request(SYN | ACK, 0, 0),
        Packet::reply(0, 0, 0),
        Packet::reply(FIN, 0, 0),
    ] {
        assert_eq!(packet.verdict(&mut untracked(), 0), Verdict::Forget, "{:?}", packet.frame);
    }
    assert_eq!(Packet::reply(RST | ACK, 0, 0).verdict(&mut untracked(), 0), Verdict::PassLast);
}

#[test]
fn the_router_sees_what_changes_a_tracked_connection() {
    let ack = Packet::request(ACK, 0, 0);
    let cached = || ack.confirmed(100).expect("a bare ACK");
    assert_eq!(ack.verdict(&mut cached(), 80_099), Verdict::Pass);
    assert_eq!(ack.verdict(&mut cached(), 80_100), Verdict::Forget);
    for flags in [SYN, SYN | ACK, FIN | ACK, RST] {
        assert_eq!(Packet::request(flags, 0, 0).verdict(&mut cached(), 100), Verdict::Forget);
        assert_eq!(Packet::request(flags, 0, 0).confirmed(100), None);
    }
    assert_eq!(Packet::new(&Sample { payload: vec![0], ..sample() }).confirmed(100), None);
}

#[test]
fn a_flow_expires_with_the_entry_of_an_endpoint() {
    for side in 0..2 {
        let mut flow = untracked();
        flow.serials[side] += 1;
        assert_eq!(Packet::request(ACK, 0, 0).verdict(&mut flow, 0), Verdict::Forget);
    }
}

#[test]
fn one_datagram_of_each_direction_takes_the_router_in_each_tick() {
    let datagram = Sample { protocol: UDP, ..sample() };
    let [request, reply] = [Packet::new(&datagram), Packet::new(&datagram.reversed())];
    let mut flow = request.confirmed(100).expect("a datagram");
    assert_eq!(request.verdict(&mut flow, 100), Verdict::Pass);
    assert_eq!(request.verdict(&mut flow, 101), Verdict::Decline);
    assert_eq!(reply.verdict(&mut flow, 100), Verdict::Decline);
    for (now, expected) in [(100, Verdict::Pass), (109, Verdict::Pass), (110, Verdict::Decline)] {
        flow.reply_tick = now;
        assert_eq!(reply.verdict(&mut flow, now), expected, "{now}");
    }
}

#[test]
fn a_published_flow_is_in_step_once_a_reply_continues_its_numbers() {
    let mut flow = Packet::request(ACK, 10, 500).confirmed(0).expect("a bare ACK");
    let late_ack = Packet::request(ACK, 10, 600).frame;
    assert!(!flow.stays_in_step(true, &late_ack));
    assert!(!flow.stays_in_step(false, &Packet::reply(ACK, 600, 10).frame));
    assert!(flow.stays_in_step(false, &Packet::reply(ACK, 500, 10).frame));
    assert!(flow.stays_in_step(true, &late_ack));
}

#[test]
fn a_key_has_every_address_port_and_protocol() {
    let key = |sample: Sample| FlowKey::new(7, &sample.frame(), false);
    for other in [
        Sample::tcp("10.0.0.9:40000", "10.0.0.3:80"),
        Sample::tcp("10.0.0.2:40009", "10.0.0.3:80"),
        Sample::tcp("10.0.0.2:40000", "10.0.0.9:80"),
        Sample::tcp("10.0.0.2:40000", "10.0.0.3:89"),
        Sample { protocol: UDP, ..sample() },
    ] {
        assert_ne!(key(other), key(sample()));
    }
}

#[test]
fn a_provisional_connection_is_established_by_both_acks_and_closed_by_a_reset() {
    let mut flow = untracked();
    let mut follow = |packet: Packet| {
        let is_open = flow.follow_provisional(&packet.path, &packet.frame);
        (is_open, flow.acks == BOTH_SIDES)
    };
    assert_eq!(follow(Packet::request(SYN, 0, 0)), (true, false));
    assert_eq!(follow(Packet::reply(SYN | ACK, 0, 1)), (true, false));
    assert_eq!(follow(Packet::request(ACK, 1, 1)), (true, true));
    assert_eq!(follow(Packet::reply(RST, 1, 0)), (false, true));
}
