use proptest::prelude::*;

use super::{DB, FAR, JOB, OUTSIDE, Site, WEB, sites, sites_with_capacity};
use crate::stage::Verdict::*;
use crate::stage::fuzz::memory::{EGRESS_ROUTER, Operation, ROUTER};
use crate::stage::fuzz::packets::{ACK, FIN, RST, SYN};
use crate::stage::maps::{Expiry, Totals};
use crate::stage::table::expire;
use crate::tables::Rule;
use crate::wire::TCP;

/// The isolated endpoint is the client, so the server's segments pass only with the flow.
const CLIENT: (u8, u16) = (DB, 1000);
const SERVER: (u8, u16) = (WEB, 80);

fn established(site: &Site) -> usize {
    site.maps.established.len()
}

#[test]
fn an_open_connection_outlasts_floods_and_idle_weeks() {
    for mut site in sites() {
        site.tcp(CLIENT, SERVER, SYN);
        site.tcp(SERVER, CLIENT, SYN | ACK);
        assert_eq!(established(&site), 0);
        site.tcp(CLIENT, SERVER, ACK);
        site.evict();
        site.now += 30 * 86_400;
        assert_eq!(site.tcp(SERVER, CLIENT, ACK), Reply);
    }
}

#[test]
fn a_connection_is_released_after_both_fins() {
    for mut site in sites() {
        site.connect(CLIENT, SERVER);
        site.tcp(CLIENT, SERVER, FIN | ACK);
        site.tcp(SERVER, CLIENT, ACK);
        assert_eq!(established(&site), 1, "half-closed");
        site.tcp(SERVER, CLIENT, FIN | ACK);
        assert_eq!(site.tcp(CLIENT, SERVER, ACK), Request);
        assert_eq!(site.tcp(SERVER, CLIENT, FIN | ACK), Reply, "retransmitted");
        assert_eq!(established(&site), 0);
        site.connect(CLIENT, SERVER);
        assert_eq!(established(&site), 1, "with the same ports");
    }
}

#[test]
fn a_connection_continues_after_a_forged_reset() {
    for mut site in sites() {
        site.connect(CLIENT, SERVER);
        assert_eq!(site.tcp(SERVER, CLIENT, RST | ACK), Reply);
        site.now += 86_400;
        assert_eq!(site.tcp(SERVER, CLIENT, ACK), Reply);
        assert_eq!(established(&site), 0);
        site.tcp(CLIENT, SERVER, ACK);
        assert_eq!(established(&site), 1);
    }
}

#[test]
fn a_syn_does_not_turn_an_established_connection_around() {
    for mut site in sites() {
        let server = (OUTSIDE, 443);
        site.connect(CLIENT, server);
        assert_eq!(site.tcp(server, CLIENT, SYN), Request);
        assert_eq!(site.tcp(CLIENT, server, ACK), OutboundRequest);
    }
}

#[test]
fn a_revoked_connection_is_released() {
    for mut site in sites() {
        site.connect(CLIENT, SERVER);
        site.isolate(WEB);
        assert_eq!(site.tcp(CLIENT, SERVER, ACK), Denied);
        assert_eq!(site.tcp(SERVER, CLIENT, ACK), Revoked);
        assert_eq!(established(&site), 0);
    }
}

#[test]
fn a_revoked_connection_of_the_mesh_is_released() {
    for mut site in sites() {
        let (client, server) = ((OUTSIDE, 1000), (DB, 80));
        site.maps.allow(DB.into(), Rule::MESH, TCP, 80);
        site.forward(ROUTER, site.segment(client, server, SYN));
        site.tcp(server, client, SYN | ACK);
        site.forward(ROUTER, site.segment(client, server, ACK));
        assert_eq!(established(&site), 1);
        site.maps.rules.clear();
        assert_eq!(site.forward(ROUTER, site.segment(client, server, ACK)), Denied);
        assert_eq!(established(&site), 0);
    }
}

#[test]
fn handshakes_and_datagrams_time_out() {
    for mut site in sites() {
        site.tcp(CLIENT, SERVER, SYN);
        let (answered, unanswered) = ((WEB, 53), (WEB, 54));
        site.udp(CLIENT, answered);
        site.udp(answered, CLIENT);
        site.udp(CLIENT, unanswered);
        site.now += 31;
        assert_eq!([site.udp(answered, CLIENT), site.udp(unanswered, CLIENT)], [Reply, Denied]);
        // Another CPU can have an earlier clock.
        site.now -= 1;
        assert_eq!(site.udp(answered, CLIENT), Reply);
        site.now += 121;
        assert_eq!(site.udp(answered, CLIENT), Denied);
        assert_eq!(site.tcp(SERVER, CLIENT, SYN | ACK), Stray);
    }
}

#[test]
fn an_endpoint_at_its_quota_blocks_no_other() {
    for mut site in sites_with_capacity(16) {
        site.allow(WEB, TCP, (DB, 80));
        site.allow(FAR, TCP, (DB, 80));
        let verdicts = [1, 2, 3, 4, 5].map(|port| site.connect((WEB, port), (DB, 80)));
        assert_eq!(verdicts, [Request, Request, Request, Request, Full]);
        assert_eq!(site.connect((WEB, 6), (JOB, 80)), Request, "untracked");
        site.tcp((JOB, 80), (WEB, 6), ACK);
        assert_eq!((established(&site), site.maps.totals.overflows), (4, [1, 1]));

        assert_eq!(site.connect((FAR, 1), (DB, 80)), Request);
        assert_eq!(site.connect(CLIENT, SERVER), Request);
        assert_eq!(site.connect((OUTSIDE, 1), SERVER), Request);
        assert_eq!(established(&site), 7);

        site.tcp((WEB, 1), (DB, 80), RST);
        assert_eq!(site.connect((WEB, 5), (DB, 80)), Request);
    }
}

#[test]
fn clients_cannot_use_up_their_servers_quota() {
    for mut site in sites_with_capacity(16) {
        site.allow(WEB, TCP, (DB, 80));
        for port in 1..=4 {
            site.connect((OUTSIDE, port), (DB, 80));
            site.tcp((DB, 80), (WEB, port), ACK);
            site.tcp((WEB, port), (DB, 80), ACK);
        }
        assert_eq!(site.connect((OUTSIDE, 5), (DB, 80)), Full);
        assert_eq!(site.connect(CLIENT, SERVER), Request);
        assert_eq!(established(&site), 5);
    }
}

#[test]
fn a_server_cannot_keep_a_closed_clients_flow() {
    for mut site in sites() {
        let client = (JOB, 1000);
        site.connect(client, SERVER);
        site.tcp(client, SERVER, FIN | ACK);
        site.now += 5000;
        site.tcp(SERVER, client, ACK);
        site.tcp(SERVER, client, SYN);
        let flow = site.maps.established.values().next().expect("a flow");
        assert_eq!(flow.idle_ticks(site.now), 5000);
        site.tcp(SERVER, client, FIN | ACK);
        assert_eq!(established(&site), 0);
    }
}

/// `Site::check` verifies the counters.
#[test]
fn a_failed_change_of_a_map_loses_no_connection() {
    use Operation::*;
    for operation in [SetTransient, AddEstablished, RemoveEstablished, NewOwner] {
        for mut site in sites() {
            site.tcp(CLIENT, SERVER, SYN);
            site.maps.failing = Some(operation);
            site.tcp(SERVER, CLIENT, SYN | ACK);
            site.tcp(CLIENT, SERVER, ACK);
            if established(&site) == 1 {
                site.evict();
            }
            site.tcp(SERVER, CLIENT, RST);
            assert_eq!(site.tcp(SERVER, CLIENT, ACK), Reply, "{operation:?}");
        }
    }
}

#[test]
fn a_handshake_that_ends_without_room_is_established_later() {
    for mut site in sites_with_capacity(8) {
        site.tcp(CLIENT, SERVER, SYN);
        site.connect((DB, 1), SERVER);
        site.connect((DB, 2), SERVER);
        site.tcp(SERVER, CLIENT, SYN | ACK);
        site.tcp(CLIENT, SERVER, ACK);
        site.tcp((DB, 1), SERVER, RST);
        site.now += 86_400;
        assert_eq!(established(&site), 1);
        assert_eq!(site.tcp(SERVER, CLIENT, ACK), Reply);
        assert_eq!(established(&site), 2);
    }
}

#[test]
fn the_last_quarter_is_for_small_owners() {
    let totals = |established| Totals { capacity: 1 << 20, established, ..Totals::default() };
    assert!(totals(786_431).has_room(262_143));
    assert!(!totals(300_000).has_room(262_144));
    assert!(!totals(786_432).has_room(1024));
    assert!(totals(1_048_575).has_room(1023));
    assert!(!totals(1_048_576).has_room(0));

    assert!(!totals(524_288).is_under_pressure(131_072));
    assert!(totals(131_073).is_under_pressure(131_073));
    assert!(totals(524_289).is_under_pressure(1025));
    assert!(!totals(1_048_576).is_under_pressure(1024));
}

#[test]
fn expiry_spares_a_flow_that_has_just_sent() {
    for mut site in sites() {
        site.connect(CLIENT, SERVER);
        let key = *site.maps.established.keys().next().expect("a flow");
        let outdated = Expiry { key, last_seen: site.now };
        site.now += 1;
        site.tcp(CLIENT, SERVER, ACK);
        assert!(!expire(&mut site.maps, &outdated));
        assert!(expire(&mut site.maps, &Expiry { key, last_seen: site.now }));
        assert_eq!(established(&site), 0);
        assert_eq!(site.tcp(SERVER, CLIENT, ACK), Reply);
    }
}

fn sockets() -> impl Strategy<Value = (u8, u16)> {
    (prop::sample::select(&[DB, WEB, FAR, OUTSIDE][..]), 80..83_u16)
}

proptest! {
    /// `Site::check` also verifies the counters after each packet.
    #[test]
    fn no_other_traffic_ends_an_established_connection(
        segments in prop::collection::vec(
            (sockets(), sockets(), prop::sample::select(&[SYN, SYN | ACK, ACK, ACK, FIN | ACK, RST][..])),
            0..300,
        ),
    ) {
        for mut site in sites_with_capacity(8) {
            let server = (OUTSIDE, 443);
            site.connect(CLIENT, server);
            for (from, to, flags) in &segments {
                site.tcp(*from, *to, *flags);
                site.forward(ROUTER, site.segment(server, CLIENT, *flags));
            }
            site.evict();
            prop_assert_eq!(site.forward(EGRESS_ROUTER, site.segment(server, CLIENT, ACK)), Reply);
        }
    }
}
