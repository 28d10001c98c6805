//! Tests of datagram encryption between two nodes, including replay and forgery on the path.

use std::time::Duration;

use proptest::prelude::*;

use super::*;

const CLUSTER: ClusterId = ClusterId::from_bytes([5; 32]);

fn address(n: u8) -> SocketAddr {
    SocketAddr::from(([192, 0, 2, n], 7947))
}

fn node(n: u8) -> NodeId {
    NodeId::from_bytes([n; 16])
}

fn key(n: u8) -> SealKey {
    SealKey::from_bytes([n; 32])
}

fn sealer(n: u8, process: u8) -> Sealer {
    let mut sealer = Sealer::new(CLUSTER, node(n), key(n), [n ^ process; 32]);
    for other in (1..=3).filter(|other| *other != n) {
        sealer.set_peer(node(other), key(other).public());
    }
    sealer
}

fn packet(text: &str) -> Vec<u8> {
    format!("{text:-<64}").into_bytes()
}

/// Delivers `datagram` from node 1 to node 2, with the resulting hellos and repeats. Returns the
/// payloads that node 2 accepted, and all datagrams sent.
fn deliver(
    now: Instant,
    one: &mut Sealer,
    two: &mut Sealer,
    datagram: Vec<u8>,
) -> (Vec<Vec<u8>>, Vec<Vec<u8>>) {
    let (mut reached, mut sent) = (Vec::new(), Vec::new());
    let mut way = VecDeque::from([(true, datagram)]);
    while let Some((to_two, datagram)) = way.pop_front() {
        let opened = if to_two {
            two.open(now, address(1), &datagram)
        } else {
            one.open(now, address(2), &datagram)
        };
        sent.push(datagram);
        match opened {
            OpenOutcome::Swim { payload, .. } => reached.push(payload),
            OpenOutcome::Reply(replies) => way.extend(replies.into_iter().map(|r| (!to_two, r))),
            OpenOutcome::Nothing => {}
        }
    }
    (reached, sent)
}

#[test]
fn the_first_packet_arrives_after_one_hello_and_later_ones_at_once() {
    let (mut one, mut two, now) = (sealer(1, 0), sealer(2, 0), Instant::now());
    let first = one.seal(node(2), &packet("first")).expect("a key");
    let (reached, sent) = deliver(now, &mut one, &mut two, first);
    assert_eq!((reached, sent.len()), (vec![packet("first")], 3));
    assert!(sent[1].len() <= sent[0].len(), "the answer is not larger than what came");
    let second = one.seal(node(2), &packet("second")).expect("a key");
    let (reached, sent) = deliver(now, &mut one, &mut two, second);
    assert_eq!((reached, sent.len()), (vec![packet("second")], 1));
}

#[test]
fn hellos_repeat_each_packet_once_and_only_to_its_receiver() {
    let (mut one, mut two, now) = (sealer(1, 0), sealer(2, 0), Instant::now());
    let [a, _, b] = [(2, "a"), (3, "other"), (2, "b")]
        .map(|(to, text)| one.seal(node(to), &packet(text)).expect("a key"));
    assert_eq!(deliver(now, &mut one, &mut two, a).0, [packet("a"), packet("b")]);
    assert!(deliver(now, &mut one, &mut two, b).0.is_empty());
}

#[test]
fn late_hello_repeats_nothing_and_still_delivers_the_token() {
    let (mut one, mut two, now) = (sealer(1, 0), sealer(2, 0), Instant::now());
    let old = one.seal(node(2), &packet("old")).expect("a key");
    (0..RECENT).for_each(|_| drop(one.seal(node(3), &packet("other"))));
    assert!(deliver(now, &mut one, &mut two, old).0.is_empty());
    let new = one.seal(node(2), &packet("new")).expect("a key");
    let (reached, sent) = deliver(now, &mut one, &mut two, new);
    assert_eq!((reached, sent.len()), (vec![packet("new")], 1));
}

#[test]
fn the_longest_packet_fits_an_ipv6_path_of_1280() {
    let mut one = sealer(1, 0);
    let longest = vec![0; MAX_PAYLOAD];
    let sealed = one.seal(node(2), &longest).expect("a key");
    assert!(sealed.len() + 40 + 8 <= 1280, "{} bytes", sealed.len());
    assert_eq!(sealed.len(), MAX_DATAGRAM);
    assert!(one.seal(node(2), &vec![0; MAX_PAYLOAD + 1]).is_none());
}

#[test]
fn a_restarted_receiver_and_a_restarted_sender_are_heard_again() {
    let (mut one, mut two, now) = (sealer(1, 0), sealer(2, 0), Instant::now());
    for restart in 1..4 {
        let datagram = one.seal(node(2), &packet("again")).expect("a key");
        assert_eq!(deliver(now, &mut one, &mut two, datagram).0, [packet("again")]);
        match restart % 2 {
            0 => one = sealer(1, restart),
            _ => two = sealer(2, restart),
        }
    }
}

#[test]
fn replayed_datagrams_are_dropped() {
    let (mut one, mut two, now) = (sealer(1, 0), sealer(2, 0), Instant::now());
    let mut recorded = Vec::new();
    for process in 1..4 {
        for text in ["a", "b", "c"] {
            let datagram = one.seal(node(2), &packet(text)).expect("a key");
            let (reached, sent) = deliver(now, &mut one, &mut two, datagram);
            assert_eq!(reached, [packet(text)]);
            recorded.extend(sent);
        }
        for old in &recorded {
            let opened = two.open(now, address(1), old);
            assert!(!matches!(opened, OpenOutcome::Swim { .. }), "replayed");
            assert!(
                matches!(one.open(now, address(2), old), OpenOutcome::Nothing),
                "a hello replayed"
            );
        }
        one = sealer(1, process);
    }
    // Replays of earlier sessions block the current one only until the hello rate limit refills.
    let now = now + Duration::from_secs(1);
    let datagram = one.seal(node(2), &packet("now")).expect("a key");
    assert_eq!(deliver(now, &mut one, &mut two, datagram).0, [packet("now")]);
}

#[test]
fn a_datagram_from_another_address_reaches_nothing_until_that_address_answers() {
    let (mut one, mut two, now) = (sealer(1, 0), sealer(2, 0), Instant::now());
    let datagram = one.seal(node(2), &packet("home")).expect("a key");
    deliver(now, &mut one, &mut two, datagram);
    let caught = one.seal(node(2), &packet("moved")).expect("a key");
    let OpenOutcome::Reply(hello) = two.open(now, address(77), &caught) else {
        panic!("no valid hello received")
    };
    let OpenOutcome::Reply(again) = one.open(now, address(2), &hello[0]) else {
        panic!("no repeat")
    };
    assert!(matches!(two.open(now, address(77), &again[0]), OpenOutcome::Swim { .. }));
}

#[test]
fn another_cluster_key_or_claimed_sender_opens_nothing() {
    let (mut one, now) = (sealer(1, 0), Instant::now());
    let datagram = one.seal(node(2), &packet("x")).expect("a key");
    let mut elsewhere = Sealer::new(ClusterId::from_bytes([6; 32]), node(2), key(2), [9; 32]);
    elsewhere.set_peer(node(1), key(1).public());
    assert_eq!(elsewhere.open(now, address(1), &datagram), OpenOutcome::Nothing);
    assert_eq!(sealer(3, 0).open(now, address(1), &datagram), OpenOutcome::Nothing);
    let mut claimed = datagram.clone();
    claimed[2..18].copy_from_slice(node(3).as_bytes());
    assert_eq!(sealer(2, 0).open(now, address(1), &claimed), OpenOutcome::Nothing);
}

#[test]
fn a_flood_of_forgeries_leaves_room_for_a_known_source() {
    let (mut one, mut two, now) = (sealer(1, 0), sealer(2, 0), Instant::now());
    let datagram = one.seal(node(2), &packet("known")).expect("a key");
    deliver(now, &mut one, &mut two, datagram);
    let mut forged = one.seal(node(2), &packet("forged")).expect("a key");
    forged[60] ^= 1;
    let mut opened = 0;
    while two.new_address_opens.clone().take(now) {
        assert_eq!(two.open(now, address(66), &forged), OpenOutcome::Nothing);
        opened += 1;
        assert!(opened <= NEW_ADDRESS_OPENS_BURST);
    }
    let datagram = one.seal(node(2), &packet("still")).expect("a key");
    assert_eq!(deliver(now, &mut one, &mut two, datagram).0, [packet("still")]);
    let later = now + Duration::from_secs(1);
    assert!(two.new_address_opens.take(later), "the budget comes back");
}

#[test]
fn hellos_are_rate_limited_and_never_answer_something_shorter() {
    let (mut one, mut two, now) = (sealer(1, 0), sealer(2, 0), Instant::now());
    let short = one.seal(node(2), b"").expect("a key");
    assert!(short.len() < HELLO_LEN);
    assert_eq!(two.open(now, address(1), &short), OpenOutcome::Nothing);
    let mut hellos = 0;
    for _ in 0..100 {
        let datagram = one.seal(node(2), &packet("x")).expect("a key");
        hellos += u32::from(matches!(two.open(now, address(1), &datagram), OpenOutcome::Reply(_)));
    }
    assert_eq!(hellos, HELLOS_BURST);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]
    #[test]
    fn a_changed_datagram_reaches_nothing(at in 0usize..200, with in 1u8..) {
        let (mut one, mut two, now) = (sealer(1, 0), sealer(2, 0), Instant::now());
        let datagram = one.seal(node(2), &packet("x")).expect("a key");
        deliver(now, &mut one, &mut two, datagram);
        let mut datagram = one.seal(node(2), &packet("y")).expect("a key");
        let at = at % datagram.len();
        datagram[at] ^= with;
        prop_assert_eq!(two.open(now, address(1), &datagram), OpenOutcome::Nothing);
    }

    #[test]
    fn any_bytes_are_opened_without_panic(mut bytes in proptest::collection::vec(any::<u8>(), 0..1400)) {
        let mut two = sealer(2, 0);
        let header = [&[FIRST_BYTE, VERSION], &node(1).as_bytes()[..]].concat();
        for (byte, real) in bytes.iter_mut().zip(header) {
            *byte = real;
        }
        prop_assert_eq!(two.open(Instant::now(), address(1), &bytes), OpenOutcome::Nothing);
    }
}
