//! Real connections between two hosts that both run the stage.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use fastpath::flow_table::{Capacity, FlowTable, OpenFlow, Verdict};
use loadbalancer::Protocol;
use nix::sys::socket::{setsockopt, sockopt};
use overlay::policies::{AllowRule, Policies};
use overlay::{NetnsKey, port_name};

use crate::common::{APP, Lab, TIMEOUT, eventually, lab, mac, pings, sh};
use crate::stage;
use crate::wires::address;

/// On the first host.
const WEB: u8 = 5;
const JOB: u8 = 6;
/// On the second host, and isolated. Its group has the same number.
const DB: u8 = 9;
const NEIGHBOUR: u8 = 8;
/// Ephemeral, as the clients' ports are.
const PORT: u16 = 50_000;
/// Gives each owner a quota of 8.
const CAPACITY: Capacity = Capacity { established: 32, transient: 1024 };

struct Site {
    tables: [FlowTable; 2],
    policies: Policies,
    listener: TcpListener,
    lab: Lab,
}

/// The client's and the server's socket.
struct Connection([TcpStream; 2]);

impl Connection {
    /// Sends more than an MTU in each direction.
    fn exchange(&self) -> io::Result<()> {
        let [client, server] = &self.0;
        for (mut from, mut to) in [(server, client), (client, server)] {
            from.write_all(&[7; 10_000])?;
            to.read_exact(&mut [0; 10_000])?;
        }
        Ok(())
    }
}

impl Site {
    async fn start(clients: &[u8]) -> Self {
        let mut lab = lab();
        for (index, endpoint) in [(0, WEB), (0, JOB), (1, DB), (1, NEIGHBOUR)] {
            lab.hosts[index].attach(APP, &format!("s{endpoint}"), endpoint);
            lab.hosts[1 - index].know(APP, endpoint);
        }
        for host in &lab.hosts {
            host.settle().await;
        }
        let web = lab.hosts[0].sandbox("s5");
        eventually("a ping", || pings(&web, "10.128.1.9") && pings(&web, "fd00:0:0:1::9")).await;
        let listener = lab.hosts[1].sandbox("s9").run(|| TcpListener::bind(("::", PORT)));
        let isolated = [(mac(APP, DB), u32::from(DB))].into_iter().collect();
        let mut site = Self {
            tables: lab.hosts.each_ref().map(|host| stage::load(host, CAPACITY)),
            policies: Policies { isolated, ..Policies::default() },
            listener: listener.flatten().expect("a listener"),
            lab,
        };
        site.allow(clients);
        for host in &site.lab.hosts {
            stage::act_on_verdicts(host, &site.policies);
        }
        site
    }

    /// Lets only these endpoints connect to `DB`.
    fn allow(&mut self, clients: &[u8]) {
        let clients =
            clients.iter().flat_map(|client| [false, true].map(|v6| address(*client, v6)));
        let rule = |client| AllowRule::Port(DB.into(), client, (Protocol::Tcp, PORT));
        self.policies.allowed = clients.map(rule).collect();
        self.sync();
    }

    fn sync(&mut self) {
        for (host, table) in self.lab.hosts.iter().zip(&mut self.tables) {
            stage::sync(host, table, &self.policies);
        }
    }

    fn run_in<T: Send>(&self, endpoint: u8, work: impl FnOnce() -> T + Send) -> T {
        let host = &self.lab.hosts[usize::from([DB, NEIGHBOUR].contains(&endpoint))];
        host.sandbox(&format!("s{endpoint}")).run(work).expect("entered")
    }

    fn connect(&self, client: u8, is_ipv6: bool) -> io::Result<Connection> {
        let server = SocketAddr::new(address(DB, is_ipv6), PORT);
        let client = self.run_in(client, || TcpStream::connect_timeout(&server, TIMEOUT))?;
        let sockets = [client, self.listener.accept()?.0];
        for socket in &sockets {
            socket.set_read_timeout(Some(TIMEOUT))?;
        }
        Ok(Connection(sockets))
    }

    fn is_refused(&self, client: u8) -> bool {
        self.connect(client, false).is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
    }

    fn udp_socket(&self, endpoint: u8) -> UdpSocket {
        self.run_in(endpoint, || UdpSocket::bind("[::]:0")).expect("a socket")
    }

    /// Port 9 of `DB`.
    fn inbox(&self) -> UdpSocket {
        let socket = self.run_in(DB, || UdpSocket::bind("[::]:9")).expect("a socket");
        socket.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        socket
    }

    /// Describes a filter of each program on the second host.
    fn filters(&self) -> [String; 3] {
        let network = self.lab.hosts[1].netns(&NetnsKey::Network(APP));
        let port = format!("{} ingress", port_name(mac(APP, DB)));
        [&port, "vx0 ingress", "br0 egress"]
            .map(|at| sh(&network, &format!("tc filter show dev {at}")))
    }

    /// The number of established flows on each host.
    fn established(&self) -> [u64; 2] {
        self.tables.each_ref().map(|table| table.usage().expect("counters").established)
    }
}

/// The first byte of the next datagram.
fn receive(socket: &UdpSocket) -> u8 {
    let mut byte = [0];
    socket.recv(&mut byte).expect("a datagram");
    byte[0]
}

#[tokio::test]
#[ignore = "needs root"]
async fn both_hosts_track_a_connection_until_it_closes_or_is_revoked() {
    let mut site = Site::start(&[WEB]).await;
    assert!(site.is_refused(JOB) && site.is_refused(NEIGHBOUR));
    for is_ipv6 in [false, true] {
        let connection = site.connect(WEB, is_ipv6).expect("allowed");
        connection.exchange().expect("data");
        let client = &connection.0[0];
        let ends = [client.local_addr(), client.peer_addr()].map(|end| end.expect("an address"));
        for table in &site.tables {
            let flows = table.flows().expect("flows").into_iter().filter(|flow| flow.protocol == 6);
            let flows = flows.map(|flow| (flow.ends, flow.is_direction_known, flow.is_established));
            assert_eq!(flows.collect::<Vec<_>>(), [(ends, true, true)]);
        }
        drop(connection);
        eventually("both hosts release the flow", || site.established() == [0, 0]).await;
    }
    let connection = site.connect(WEB, false).expect("allowed");
    site.allow(&[]);
    let [_, mut server] = connection.0;
    server.write_all(b"x").expect("sent");
    assert_eq!(server.read(&mut [0]).expect_err("a reset").kind(), ErrorKind::ConnectionReset);
    assert_eq!(site.established()[1], 0);
}

#[tokio::test]
#[ignore = "needs root"]
async fn an_idle_connection_outlasts_a_flood_and_a_full_quota() {
    let mut site = Site::start(&[WEB, JOB]).await;
    // The server's segments would not pass without their flow.
    site.policies.isolated.insert(mac(APP, WEB), WEB.into());
    site.sync();
    let idle = site.connect(WEB, false).expect("allowed");
    let held: Vec<_> =
        (0..8).map(|_| site.connect(JOB, false).expect("within the quota")).collect();
    assert!(site.is_refused(JOB));
    assert_eq!(site.tables[0].usage().expect("counters").refused, 1);

    let flood = site.udp_socket(JOB);
    let last_port = 8 * CAPACITY.transient as u16;
    for port in 1000..=last_port {
        flood.send_to(b"x", (address(NEIGHBOUR, false), port)).expect("sent");
    }
    for table in &site.tables {
        let is_late = |flow: &OpenFlow| flow.protocol == 17 && flow.ends[1].port() > last_port / 2;
        eventually("the flood has evicted flows", || {
            table.flows().expect("flows").iter().any(is_late)
        })
        .await;
    }
    idle.exchange().expect("the idle connection continues");
    held[0].exchange().expect("so do the flooder's");
    site.connect(WEB, true).expect("another client has its own quota");
}

#[tokio::test]
#[ignore = "needs root"]
async fn vanished_clients_expire_only_above_half_of_their_quota() {
    let mut site = Site::start(&[WEB, JOB]).await;
    let few: Vec<_> = (0..4).map(|_| site.connect(WEB, false).expect("allowed")).collect();
    let many: Vec<_> = (0..8).map(|_| site.connect(JOB, false).expect("allowed")).collect();
    // In repair mode, a socket closes without a packet.
    for socket in many.into_iter().flat_map(|connection| connection.0) {
        setsockopt(&socket, sockopt::TcpRepair, &1).expect("root");
    }
    assert!(site.is_refused(JOB));
    for table in &mut site.tables {
        assert_eq!(table.expire(Duration::from_secs(3600)), Ok(0));
        assert_eq!(table.expire(Duration::ZERO), Ok(8));
    }
    assert_eq!(site.established(), [4, 4]);
    let _again = site.connect(JOB, true).expect("room");
    few[0].exchange().expect("data");

    // The second host learns that the other client is gone.
    site.lab.hosts[1].network(APP).remotes.remove(&mac(APP, WEB));
    site.sync();
    assert_eq!(site.tables[1].expire(Duration::ZERO), Ok(4));
    assert_eq!(site.established(), [5, 1]);
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_new_agent_adopts_the_table_under_traffic() {
    let mut site = Site::start(&[WEB]).await;
    site.policies.isolated.insert(mac(APP, WEB), WEB.into());
    site.policies.allowed.insert(AllowRule::Host(DB.into(), address(JOB, false)));
    site.sync();
    let [idle, busy] = [false, true].map(|is_ipv6| site.connect(WEB, is_ipv6).expect("allowed"));
    let inbox = site.inbox();
    let [allowed, denied] = [JOB, NEIGHBOUR].map(|client| site.udp_socket(client));
    let before = site.filters();
    let Site { tables, lab, policies, listener } = site;
    drop(tables);

    let is_done = AtomicBool::new(false);
    let tables = thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                denied.send_to(&[0], (address(DB, false), 9)).expect("sent");
                allowed.send_to(&[1], (address(DB, false), 9)).expect("sent");
                assert_eq!(receive(&inbox), 1, "exactly the allowed datagrams arrive");
                busy.exchange().expect("the busy connection continues");
            }
        });
        let restart = scope.spawn(|| {
            lab.hosts.each_ref().map(|host| {
                let mut table = stage::load(host, Capacity { established: 4, transient: 256 });
                stage::sync(host, &mut table, &policies);
                table
            })
        });
        let tables = restart.join();
        is_done.store(true, Ordering::Relaxed);
        tables.expect("a restart")
    });
    let mut site = Site { tables, policies, listener, lab };
    for (before, after) in before.iter().zip(site.filters()) {
        assert!(before.contains("overlayd:") && after.contains("overlayd:") && *before != after);
    }
    idle.exchange().expect("the idle connection continues");
    assert_eq!(site.established(), [2, 2]);
    assert_eq!(site.tables[0].usage().expect("counters").capacity, 32);

    // The new agent also removes the rules that the earlier one wrote.
    site.allow(&[JOB]);
    assert!(site.is_refused(WEB));
    site.connect(JOB, false).expect("allowed");
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_missing_filter_fails_closed_and_is_repaired() {
    let mut site = Site::start(&[]).await;
    for client in [address(NEIGHBOUR, false), address(WEB, false), address(WEB, true)] {
        site.policies.allowed.insert(AllowRule::Host(DB.into(), client));
    }
    site.sync();
    let inbox = site.inbox();
    let network = site.lab.hosts[1].netns(&NetnsKey::Network(APP));
    let send = |site: &Site, client, byte| {
        let socket = site.udp_socket(client);
        setsockopt(&socket, sockopt::Priority, &Verdict::Request.stamp().cast_signed())
            .expect("root");
        socket.send_to(&[byte], (address(DB, false), 9)).expect("sent");
    };
    // With conntrack, the router reassembles a packet, and then sends fragments of its own.
    sh(&network, "nft 'table inet ovt-track { chain c { ct state new; }; }'");
    let neighbour = site.lab.hosts[1].sandbox("s8");
    sh(&neighbour, "ip route add fd00:0:0:1::9 via fd00:0:0:1::1; ping -c1 -W60 fd00:0:0:1::1");
    let port = port_name(mac(APP, NEIGHBOUR));
    for (client, link, other) in [(NEIGHBOUR, &*port, WEB), (WEB, "vx0", NEIGHBOUR)] {
        sh(&network, &format!("tc filter del dev {link} ingress"));
        send(&site, client, 0);
        site.udp_socket(client).send_to(&[0; 3000], (address(DB, true), 9)).expect("sent");
        send(&site, other, 1);
        assert_eq!(receive(&inbox), 1, "without the filter on {link}");

        site.tables[1].invalidate();
        site.sync();
        send(&site, client, 2);
        assert_eq!(receive(&inbox), 2, "after the repair of {link}");
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn routed_connections_are_checked_too() {
    let site = Site::start(&[WEB]).await;
    for client in ["s5", "s6"] {
        sh(&site.lab.hosts[0].sandbox(client), "ip route add 10.128.1.9 via 10.128.1.1");
    }
    site.connect(WEB, false).and_then(|connection| connection.exchange()).expect("allowed");
    assert!(site.is_refused(JOB));

    let server = SocketAddr::new(address(DB, false), PORT);
    let from_host = site.lab.hosts[1].ns.run(|| TcpStream::connect_timeout(&server, TIMEOUT));
    let from_host = from_host.flatten().expect("a host reaches its own endpoints");
    let ends = [from_host.local_addr().expect("an address"), server];
    let is_tracked = |flow: &OpenFlow| flow.ends == ends && flow.is_established;
    eventually("a flow", || site.tables[1].flows().expect("flows").iter().any(is_tracked)).await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_network_that_returns_gets_new_filters_and_rules() {
    let mut site = Site::start(&[NEIGHBOUR]).await;
    let host = &mut site.lab.hosts[1];
    let network = host.intent.networks.remove(&APP).expect("the network");
    site.tables[1].sync(&host.intent).expect("a sync");
    host.settle().await;
    site.tables[1].sync(&host.intent).expect("a sync");
    host.intent.networks.insert(APP, network);
    host.settle().await;
    stage::act_on_verdicts(host, &site.policies);

    site.allow(&[JOB]);
    assert!(site.is_refused(NEIGHBOUR));
    site.connect(JOB, false).expect("allowed");
}
