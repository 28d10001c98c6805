use super::{DB, FAR, JOB, OUTSIDE, WEB, sites};
use crate::stage::Origin;
use crate::stage::Verdict::*;
use crate::stage::fuzz::memory::{EGRESS_ROUTER, OWN_ROUTER, ROUTER, addresses};
use crate::stage::fuzz::packets::{ACK, FIN, Packet, RST, SYN, mac_of};
use crate::tables::Rule;
use crate::wire::{Address, TCP, UDP};

#[test]
fn a_rule_allows_its_client_and_port_and_their_replies() {
    for mut site in sites() {
        site.allow(WEB, TCP, (DB, 5432));
        site.allow(FAR, UDP, (DB, 53));
        assert_eq!(site.connect((WEB, 1000), (DB, 5432)), Request);
        assert_eq!(site.tcp((DB, 5432), (WEB, 1000), ACK), Reply);
        assert_eq!(site.connect((WEB, 1000), (DB, 53)), Denied);
        assert_eq!(site.connect((JOB, 1000), (DB, 5432)), Denied);
        assert_eq!(site.udp((WEB, 1000), (DB, 5432)), Denied);
        assert_eq!(site.udp((FAR, 1000), (DB, 53)), Request);
        assert_eq!(site.udp((DB, 53), (FAR, 1000)), Reply);
    }
}

#[test]
fn an_isolated_client_receives_only_its_replies() {
    for mut site in sites() {
        assert_eq!(site.udp((DB, 1000), (FAR, 53)), Request);
        assert_eq!(site.udp((FAR, 53), (DB, 1000)), Reply);
        assert_eq!(site.udp((FAR, 54), (DB, 1000)), Denied);
        assert_eq!(site.connect((DB, 1000), (FAR, 80)), Request);
        assert_eq!(site.tcp((FAR, 80), (DB, 1000), ACK), Reply);
        assert_eq!(site.tcp((FAR, 80), (DB, 1000), SYN), Denied);
    }
}

#[test]
fn a_connection_keeps_its_direction_when_isolation_starts() {
    for mut site in sites() {
        // Both ports are ephemeral, and both connections are idle during the change.
        let (web, job) = ((WEB, 40_000), (JOB, 50_000));
        let (web_server, job_client) = ((WEB, 50_000), (JOB, 40_000));
        site.connect(web, job);
        site.connect(job_client, web_server);
        site.evict();
        site.isolate(WEB);
        site.isolate(JOB);
        site.allow(WEB, TCP, job);
        site.allow(WEB, TCP, job_client);
        assert_eq!([site.tcp(job, web, ACK), site.tcp(web, job, ACK)], [Reply, Request]);
        assert_eq!(site.tcp(web_server, job_client, ACK), Revoked);
        assert_eq!(site.tcp(job_client, web_server, ACK), Denied);
    }
}

#[test]
fn a_client_cannot_keep_a_revoked_connection_by_losing_its_entry() {
    for mut site in sites() {
        let (client, server) = ((WEB, 80), (DB, 40_000));
        site.allow(WEB, TCP, server);
        site.connect(client, server);
        site.tcp(client, server, RST);
        site.evict();
        assert_eq!(site.tcp(server, client, ACK), Request, "while the rule exists");
        assert_eq!(site.tcp(client, server, ACK), Request);
        site.maps.rules.clear();
        for _ in 0..2 {
            assert_eq!(site.tcp(server, client, ACK), Revoked);
            assert_eq!(site.tcp(client, server, ACK), Revoked);
            site.evict();
        }
    }
}

#[test]
fn a_revoked_udp_flow_stays_denied_while_its_server_sends() {
    for mut site in sites() {
        let (client, server) = ((WEB, 1000), (DB, 53));
        site.allow(WEB, UDP, server);
        site.udp(client, server);
        site.maps.rules.clear();
        for _ in 0..20 {
            site.now += 25;
            assert_eq!(site.udp(server, client), Revoked);
        }
        assert_eq!(site.udp(client, server), Denied);
    }
}

#[test]
fn segments_without_a_connection_are_refused() {
    for mut site in sites() {
        for flags in [SYN | ACK, FIN | ACK, RST, RST | ACK, FIN, 0] {
            assert_eq!(site.tcp((WEB, 80), (DB, 40_000), flags), Stray);
            assert_eq!(site.tcp((WEB, 80), (JOB, 40_000), flags), Request);
        }
        assert_eq!(site.tcp((WEB, 80), (DB, 40_000), ACK), Revoked);
        assert!(site.maps.transient.is_empty());
    }
}

#[test]
fn a_forged_source_is_not_checked_and_changes_nothing() {
    for mut site in sites() {
        for client in [WEB, FAR] {
            site.allow(client, TCP, (DB, 80));
            site.connect((client, 1000), (DB, 80));
        }
        let before = site.maps.clone();
        let job = Origin::port(JOB.into());
        let mac = |endpoint| mac_of(addresses(endpoint)[0]);
        for (client, source_mac, origin) in [
            (WEB, mac(WEB), job),
            (WEB, mac(JOB), job),
            (WEB, mac(JOB), Origin::port(WEB.into())),
            (WEB, mac(WEB), Origin::TUNNEL),
            (FAR, mac(FAR), job),
            (FAR, mac(9), Origin::TUNNEL),
            (FAR, ROUTER, Origin::TUNNEL),
            (OUTSIDE, mac(FAR), Origin::TUNNEL),
            (OUTSIDE, ROUTER, job),
        ] {
            let mut reset = site.segment((client, 1000), (DB, 80), RST);
            reset.macs[0] = source_mac;
            assert_eq!(site.check(origin, &reset.frame()), Unchecked, "{reset:?} from {origin:?}");
        }
        let reset = site.segment((WEB, 1000), (DB, 80), RST);
        assert_eq!(site.check(Origin::HOST, &reset.frame()), Request);
        assert_eq!(site.maps, before);
    }
}

#[test]
fn a_frame_passes_only_to_the_holder_of_its_address() {
    for mut site in sites() {
        let db = mac_of(addresses(DB)[0]);
        for (to, mac, expected) in [
            (JOB, db, Unchecked),
            (OUTSIDE - 1, db, Unchecked),
            (JOB, [0xff; 6], Unchecked),
            (DB, OWN_ROUTER, Denied),
            (JOB, OWN_ROUTER, Request),
            (OUTSIDE, OWN_ROUTER, OutboundRequest),
        ] {
            let mut packet = site.datagram((WEB, 1000), (to, 80));
            packet.macs[1] = mac;
            assert_eq!(site.send(packet), expected, "to {to} at {mac:?}");
        }
    }
}

#[test]
fn the_own_host_reaches_every_port_and_the_mesh_only_open_ones() {
    for mut site in sites() {
        let client = (OUTSIDE, 1000);
        assert_eq!(site.connect(client, (DB, 22)), Request);
        assert_eq!(site.tcp((DB, 22), client, ACK), OutboundReply);
        assert_eq!(site.forward(ROUTER, site.segment(client, (DB, 22), ACK)), Denied);

        site.maps.allow(DB.into(), Address::UNSPECIFIED, TCP, 80);
        site.maps.allow(DB.into(), Rule::MESH, TCP, 81);
        site.allow(OUTSIDE, TCP, (DB, 82));
        let mut forwarded = |port| site.forward(ROUTER, site.segment(client, (DB, port), SYN));
        assert_eq!([80, 81, 82].map(&mut forwarded), [Request, Request, Denied]);
        assert_eq!([80, 81].map(|port| site.connect((WEB, 1000), (DB, port))), [Request, Denied]);
    }
}

#[test]
fn only_an_egress_host_forwards_replies() {
    for mut site in sites() {
        let (client, server) = ((DB, 1000), (OUTSIDE, 443));
        let reply = site.segment(server, client, ACK);
        assert_eq!(site.forward(EGRESS_ROUTER, reply.clone()), Revoked);
        assert_eq!(site.tcp(client, server, SYN), OutboundRequest);
        assert_eq!(site.forward(EGRESS_ROUTER, reply.clone()), Reply);
        assert_eq!(site.forward(ROUTER, reply.clone()), Denied);
        assert_eq!(site.forward(EGRESS_ROUTER, site.segment(server, client, SYN)), Denied);

        // The client's next segment restores a lost entry.
        site.evict();
        assert_eq!(site.tcp(client, server, ACK), OutboundRequest);
        assert_eq!(site.forward(EGRESS_ROUTER, reply), Reply);
    }
}

#[test]
fn a_revocation_cuts_a_picked_up_connection_through_an_egress_host() {
    for mut site in sites() {
        let request = site.segment((OUTSIDE, 1000), (DB, 80), ACK);
        site.maps.allow(DB.into(), Rule::MESH, TCP, 80);
        assert_eq!(site.forward(EGRESS_ROUTER, request.clone()), Request);
        site.maps.rules.clear();
        assert_eq!(site.forward(EGRESS_ROUTER, request), Revoked);
    }
}

#[test]
fn a_ping_is_answered_only_towards_its_sender() {
    for mut site in sites() {
        let [db, web] = [DB, WEB].map(|endpoint| addresses(endpoint)[site.family]);
        assert_eq!(site.send(Packet::ping_reply([web, db], 7, b"")), Stray);
        assert_eq!(site.send(Packet::ping([db, web], 7, b"")), Request);
        assert_eq!(site.send(Packet::ping_reply([web, db], 7, b"")), Reply);
        assert_eq!(site.send(Packet::ping_reply([web, db], 8, b"")), Stray);
        assert_eq!(site.send(Packet::ping([web, db], 7, b"")), Denied);

        let (protocol, port) = [(1, 8 << 8), (58, 128 << 8)][site.family];
        site.allow(WEB, protocol, (DB, port));
        assert_eq!(site.send(Packet::ping([web, db], 7, b"")), Request);
        assert_eq!(site.send(Packet::ping_reply([db, web], 7, b"")), Reply);
        assert_eq!(site.send(Packet::ping_reply([web, db], 7, b"")), Reply);
        assert_eq!(site.send(Packet::icmp([web, db], [13, 139], 7, &[0; 12])), Denied);
    }
}

#[test]
fn an_error_must_come_from_the_path_of_its_flow() {
    for mut site in sites() {
        let family = site.family;
        let error = |packet: &Packet, from: u8| packet.error_from(addresses(from)[family]);
        let inside = site.datagram((DB, 1000), (WEB, 53));
        assert_eq!(site.send(error(&inside, WEB)), Stray, "before the flow");
        site.send(inside.clone());
        assert_eq!(site.send(error(&inside, WEB)), Reply);
        assert_eq!(site.send(error(&inside, JOB)), Stray);
        assert_eq!(site.forward(EGRESS_ROUTER, error(&inside, OUTSIDE)), Stray);
        let reply = site.datagram((WEB, 53), (DB, 1000));
        assert_eq!(site.send(error(&reply, DB)), Request, "the client's error is no reply");

        let other = site.datagram((JOB, 1000), (WEB, 53));
        site.send(other.clone());
        let quote = &other.frame()[14..];
        let to_db = [WEB, DB].map(|endpoint| addresses(endpoint)[family]);
        assert_eq!(site.send(Packet::icmp(to_db, [3, 1], 0, quote)), Stray, "about another's flow");

        let outbound = site.datagram((DB, 1000), (OUTSIDE, 53));
        site.send(outbound.clone());
        assert_eq!(site.forward(EGRESS_ROUTER, error(&outbound, OUTSIDE + 1)), Reply);
        assert_eq!(site.forward(ROUTER, error(&outbound, OUTSIDE + 1)), Stray);

        site.maps.allow(DB.into(), Rule::MESH, UDP, 80);
        site.forward(ROUTER, site.datagram((OUTSIDE, 1000), (DB, 80)));
        let published = site.datagram((DB, 80), (OUTSIDE, 1000));
        assert_eq!(site.forward(ROUTER, error(&published, OUTSIDE + 1)), Request);

        let picked_up = site.segment((DB, 80), (OUTSIDE, 1000), ACK);
        site.send(picked_up.clone());
        assert_eq!(site.forward(ROUTER, error(&picked_up, OUTSIDE + 1)), Reply);
    }
}

#[test]
fn later_fragments_follow_their_first() {
    for mut site in sites() {
        site.allow(WEB, UDP, (DB, 53));
        let fragments = |port, id| site.datagram((WEB, 1000), (DB, port)).fragments(id, 24);
        let [allowed, denied, reordered] = [fragments(53, 1), fragments(54, 2), fragments(53, 3)];
        let mut send = |frame: &Vec<u8>| site.check(Origin::port(WEB.into()), frame);
        assert_eq!([&allowed[0], &allowed[1]].map(&mut send), [Request, Request]);
        assert_eq!([&denied[0], &denied[1]].map(&mut send), [Denied, Stray]);
        assert_eq!([&reordered[1], &reordered[0]].map(&mut send), [Stray, Request]);
        site.now += 31;
        assert_eq!(site.check(Origin::port(WEB.into()), &allowed[1]), Stray);

        let open = site.datagram((WEB, 1000), (JOB, 53)).fragments(4, 24);
        assert_eq!(site.check(Origin::port(WEB.into()), &open[1]), Request);
    }
}
