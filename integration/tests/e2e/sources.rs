//! Source lists: only the listed clients reach a published port.

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use desired::sources::DENIED;
use integration::{Engine, Feature, Host, Lab, Namespace, Scenario, echo, eventually};
use tokio::net::TcpSocket;

pub(crate) fn scenarios() -> Vec<Scenario> {
    let scenario = |name, hosts, test: fn(&Lab) -> Result<()>| {
        Scenario::new(name, hosts, test).needs(Feature::OVERLAY)
    };
    vec![
        scenario("sources::an_edit_cuts_only_the_removed_clients", 1, edit),
        scenario("sources::lists_hold_on_every_host_and_without_the_agent", 2, mesh).full_tier(),
        scenario("sources::policy_restricts_only_a_containers_own_port", 1, own_port),
        scenario("sources::a_service_and_its_containers_share_their_lists", 1, shared_lists),
        Scenario::new("sources::docker_port_is_never_open", 1, docker)
            .needs(&[Feature::OVERLAY, &[Feature::Docker]].concat()),
    ]
}

const DEADLINE: Duration = Duration::from_secs(20);
/// How long one attempt waits for a response.
const ATTEMPT: Duration = Duration::from_millis(300);
const BOTH_PROTOCOLS: &str = "'7000:7/tcp', '7000:7/udp'";

fn file(ports: &str, sources: &[&str]) -> String {
    format!(
        "name: shop\nnetworks: {{net: {{}}}}\nservices:\n  \
         echo: {{networks: [net], ports: [{ports}], x-overlayd: {{sources: {sources:?}}}}}\n"
    )
}

/// A client of one server port.
#[derive(Debug)]
struct Client<'a> {
    namespace: &'a Namespace,
    from: SocketAddr,
    to: SocketAddr,
}

impl<'a> Client<'a> {
    fn new(namespace: &'a Namespace, from: &str, to: &str, port: u16) -> Result<Self> {
        let (from, to) = (SocketAddr::new(from.parse()?, 0), SocketAddr::new(to.parse()?, port));
        Ok(Self { namespace, from, to })
    }

    /// A client outside the cluster, which connects to the host's address in the same family.
    fn external(lab: &'a Lab, from: &str, host: &Host, port: u16) -> Result<Self> {
        let to = if from.parse::<IpAddr>()?.is_ipv4() { host.address() } else { host.address_v6() };
        Self::new(lab.fabric(), from, &to, port)
    }

    fn tcp(&self) -> Result<TcpStream> {
        let connect = async || {
            let socket = if self.to.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
            socket.bind(self.from)?;
            let stream =
                tokio::time::timeout(ATTEMPT, socket.connect(self.to)).await??.into_std()?;
            stream.set_nonblocking(false)?;
            stream.set_read_timeout(Some(ATTEMPT))?;
            Ok(stream)
        };
        self.namespace.within(|| {
            tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(connect())
        })
    }

    fn udp(&self) -> Result<UdpSocket> {
        let socket = self.namespace.within(|| Ok(UdpSocket::bind(self.from)?))?;
        socket.connect(self.to)?;
        socket.set_read_timeout(Some(ATTEMPT))?;
        Ok(socket)
    }

    fn udp_exchange(&self) -> Result<usize> {
        let socket = self.udp()?;
        socket.send(b"x")?;
        Ok(socket.recv(&mut [0; 99])?)
    }

    fn connects(&self) -> Result<TcpStream> {
        eventually(&format!("{self:?} connects"), DEADLINE, || self.tcp())
    }

    fn is_served(&self) -> Result<()> {
        self.connects()?;
        eventually(&format!("{self:?} gets a datagram"), DEADLINE, || self.udp_exchange().map(drop))
    }

    fn is_counted(&self, host: &Host, protocol: &str) -> Result<()> {
        let set = DENIED[usize::from(self.to.is_ipv6())];
        let denied = host.exec(&["nft", "list", "set", "inet", "overlayd", set])?;
        let key =
            format!("{} . {} . {protocol} . {} ", self.from.ip(), self.to.ip(), self.to.port());
        ensure!(denied.contains(&key), "{key}is not in {denied}");
        Ok(())
    }

    /// Tries until the host has counted a denial. Fails at once if an attempt succeeds.
    fn is_denied(&self, host: &Host, protocol: &str) -> Result<()> {
        let is_open = eventually("the denial is counted", DEADLINE, || {
            let is_open =
                if protocol == "tcp" { self.tcp().is_ok() } else { self.udp_exchange().is_ok() };
            if is_open { Ok(true) } else { self.is_counted(host, protocol).map(|()| false) }
        })?;
        ensure!(!is_open, "{self:?} got through over {protocol}");
        Ok(())
    }
}

fn echoes(stream: &mut TcpStream) -> Result<()> {
    stream.write_all(b"x")?;
    let length = eventually("the server responds", DEADLINE, || Ok(stream.read(&mut [0; 99])?))?;
    ensure!(length > 0, "the connection was closed");
    Ok(())
}

/// Runs `work`, and meanwhile repeats `probe`.
fn while_probing<T: Send>(
    mut probe: impl FnMut() -> Result<()>,
    work: impl FnOnce() -> Result<T> + Send,
) -> Result<T> {
    std::thread::scope(|scope| {
        let work = scope.spawn(work);
        while !work.is_finished() {
            probe()?;
            std::thread::sleep(Duration::from_millis(1));
        }
        work.join().ok().context("the work panicked")?
    })
}

fn edit(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let host = lab.host(1);
    let ports = "'7000:7/tcp', '7000:9/udp'";
    host.apply(&file(ports, &[lab.router(), lab.outside()]))?;
    let backend =
        host.run_with("shop_net", "one", &["--service", "shop_echo"], &echo("one", &["7"]))?;
    let server =
        Namespace::of_process(backend.pid()).within(|| Ok(UdpSocket::bind("0.0.0.0:9")?))?;
    server.set_read_timeout(Some(ATTEMPT))?;
    let kept = Client::external(lab, lab.outside(), host, 7000)?;
    let removed = Client::external(lab, lab.router(), host, 7000)?;
    let (mut kept_stream, mut removed_stream) = (kept.connects()?, removed.connects()?);
    echoes(&mut removed_stream)?;
    let (kept_socket, removed_socket) = (kept.udp()?, removed.udp()?);
    let subscriber = eventually("a datagram arrives", DEADLINE, || {
        removed_socket.send(b"x")?;
        Ok(server.recv_from(&mut [0; 9])?.1)
    })?;
    server.send_to(b"before", subscriber)?;
    eventually("the reply arrives", DEADLINE, || Ok(removed_socket.recv(&mut [0; 9])?))?;
    Client::external(lab, lab.outside_v6(), host, 7000)?.is_denied(host, "tcp")?;

    // This list takes several transactions, and replaces the kept address with a range around it.
    let long: Vec<_> = (0..999).map(|n| format!("100.64.{}.{}", n / 250, n % 250)).collect();
    let long: Vec<_> = long.iter().map(String::as_str).chain(["198.51.100.0/25"]).collect();
    while_probing(
        || Ok(kept_socket.send(b"x").map(drop)?),
        || {
            host.apply(&file(ports, &long))?;
            eventually("the old list is replaced", DEADLINE, || {
                removed_socket.send(b"x")?;
                removed.is_counted(host, "udp")
            })?;
            host.expect_no_drift(DEADLINE)
        },
    )?;
    ensure!(kept.is_counted(host, "udp").is_err(), "the edit dropped a listed client's packet");
    echoes(&mut kept_stream)?;
    removed_stream.write_all(b"x")?;
    eventually("the open connection is cut", DEADLINE, || removed.is_counted(host, "tcp"))?;
    ensure!(removed_stream.read(&mut [0; 99]).is_err(), "the removed client is still served");
    server.send_to(b"after", subscriber)?;
    ensure!(removed_socket.recv(&mut [0; 9]).is_err(), "the removed client still gets datagrams");
    Ok(())
}

fn mesh(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    let ports = format!(
        "{BOTH_PROTOCOLS}, {{target: 7, published: 7001, mode: host}}, \
         {{target: 7, published: 7002, x-overlayd: {{source_ip: snat}}}}, '7003-7004:7-8', '{}:7005:7', \
         {{target: 7, published: 7006, x-overlayd: {{sources: [0.0.0.0/0]}}}}",
        h1.address()
    );
    h1.apply(&file(&ports, &["198.51.100.0/23", lab.outside(), "2001:db8:1::/49"]))?;
    h2.expect_network("shop_net")?;
    let _backend =
        h2.run_with("shop_net", "one", &["--service", "shop_echo"], &echo("one", &["7", "8"]))?;
    let families = [(lab.outside(), lab.router()), (lab.outside_v6(), lab.router_v6())];
    let holds = |host: &Host| {
        for (listed, other) in families {
            Client::external(lab, listed, host, 7000)?.is_served()?;
            let other = Client::external(lab, other, host, 7000)?;
            other.is_denied(host, "tcp")?;
            other.is_denied(host, "udp")?;
        }
        anyhow::Ok(())
    };
    lab.hosts().iter().try_for_each(holds)?;
    for (host, port, count) in [(h2, 7001, 2), (h1, 7002, 2), (h1, 7004, 2), (h1, 7005, 1)] {
        for (listed, other) in &families[..count] {
            Client::external(lab, listed, host, port)?.connects()?;
            Client::external(lab, other, host, port)?.is_denied(host, "tcp")?;
        }
    }
    // A port's own list replaces the service's.
    Client::external(lab, lab.router(), h1, 7006)?.connects()?;
    Client::external(lab, lab.outside_v6(), h1, 7006)?.is_denied(h1, "tcp")?;

    for own in ["127.0.0.1", "::1", &h1.address()] {
        Client::new(h1.namespace(), own, own, 7000)?.is_served()?;
    }
    Client::new(h2.namespace(), &h2.address(), &h1.address(), 7000)?.is_denied(h1, "tcp")?;
    let same = h1.run("shop_net", "same", &["sleep", "600"])?;
    for host in lab.hosts() {
        Client::new(&Namespace::of_process(same.pid()), same.v4(), &host.address(), 7000)?
            .is_served()?;
    }

    h1.kill_agent()?;
    holds(h1)?;
    h1.start_agent(&[])?;
    h1.expect_no_drift(DEADLINE)?;
    // The count has survived, so the new agent did not rewrite the table.
    Client::external(lab, lab.router(), h1, 7002)?.is_counted(h1, "tcp")?;
    h1.exec(&["nft", "delete", "table", "inet", "overlayd"])?;
    holds(h1)
}

fn own_port(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let host = lab.host(1);
    for network in ["app", "other"] {
        host.overlayd(&["network", "create", network])?.ok()?;
    }
    let to = "one:7000/tcp,7000/udp";
    let policy = host.json(&["policy", "sources", to, lab.outside(), "--network", "app"])?;
    let flags = ["-p", "7000:7", "-p", "7000:7/udp", "-p", "7001:7"];
    let _server = host.run_with("app", "one", &flags, &echo("one", &["7"]))?;
    let unlisted = Client::external(lab, lab.router(), host, 7000)?;
    Client::external(lab, lab.outside(), host, 7000)?.is_served()?;
    unlisted.is_denied(host, "tcp")?;
    Client::external(lab, lab.router(), host, 7001)?.connects()?;

    let same = host.run("app", "same", &["sleep", "600"])?;
    Client::new(&Namespace::of_process(same.pid()), same.v4(), &host.address(), 7000)?
        .is_served()?;
    let other = host.run("other", "other", &["sleep", "600"])?;
    let inside = Namespace::of_process(other.pid());
    Client::new(&inside, other.v4(), &host.address(), 7000)?.is_denied(host, "tcp")?;

    // This connection passes through the host to the same port number elsewhere. Masquerading keeps
    // its source port, so the replies are addressed to the restricted port.
    let _listener =
        lab.fabric().within(|| Ok(std::net::TcpListener::bind((lab.router(), 7000))?))?;
    let mut transit = Client::new(&inside, other.v4(), lab.router(), 7000)?;
    transit.from.set_port(7000);
    transit.connects()?;

    host.overlayd(&["policy", "rm", policy["id"].as_str().context("the policy has no id")?])?
        .ok()?;
    unlisted.is_served()?;
    let table = host.exec(&["nft", "list", "table", "inet", "overlayd"])?;
    ensure!(!table.contains("mesh_acl"), "{table}");
    Ok(())
}

const SHARED: &str = "
name: shop
networks: {net: {}}
services:
  admin:
    networks: [net]
    x-overlayd: {sources: [OUTSIDE]}
    ports:
      - '7000:7'
      - {target: 8, published: 7001, x-overlayd: {sources: [ROUTER]}}
      - {target: 7, published: 7003, mode: host}
      - {target: 7, published: 7004, x-overlayd: {source_ip: snat}}
      - '7005-7006:6-7'
  web: {networks: [net], ports: ['7002:7']}
";

/// The backend of `admin` publishes its ports 7, 8 and 9 itself, as 7107, 7108 and 7109. That of
/// `web` publishes 7117.
fn shared_lists(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (host, outside, router) = (lab.host(1), lab.outside(), lab.router());
    let overlayd = |line: &str| {
        host.overlayd(&Vec::from_iter(line.split(' ')))?.ok()?;
        lab.converged()
    };
    let serve = |name, flags: &str| {
        let flags = Vec::from_iter(flags.split(' '));
        host.run_with("shop_net", name, &flags, &echo(name, &["7", "8", "9"]))
    };
    let admits_only = |port, listed, other| {
        Client::external(lab, listed, host, port)?.connects()?;
        // An earlier check may have counted the same client and port.
        host.exec(&["nft", "flush", "set", "inet", "overlayd", DENIED[0]])?;
        Client::external(lab, other, host, port)?.is_denied(host, "tcp")
    };
    let file = SHARED.replace("OUTSIDE", outside).replace("ROUTER", router);
    host.apply(&file)?;
    let _admin = serve("admin1", "--service shop_admin -p 7107:7 -p 7108:8 -p 7109:9")?;
    let _web = serve("web1", "--service shop_web -p 7117:7")?;
    admits_only(7001, router, outside).context("a port's list replaces its service's")?;
    for port in [7003, 7004, 7006] {
        admits_only(port, outside, router)?;
    }
    admits_only(7107, outside, router)?;
    admits_only(7108, router, outside).context("the list for the same target port")?;
    admits_only(7109, outside, router).context("a port that the service lacks")?;

    Client::external(lab, router, host, 7002)?.connects()?;
    overlayd(&format!("policy sources web1 {outside} --network shop_net"))?;
    admits_only(7002, outside, router).context("a policy for a backend")?;
    admits_only(7117, outside, router).context("that backend's own port")?;
    overlayd(&format!("policy sources admin:7000 {router} --network shop_net"))?;
    for client in [outside, router] {
        Client::external(lab, client, host, 7000)?.connects().context("a policy adds to a list")?;
    }

    let without_entry: Vec<_> = file.lines().filter(|line| !line.contains("7001")).collect();
    host.apply(&without_entry.join("\n"))?;
    lab.converged()?;
    admits_only(7108, router, outside).context("after deleting the entry")?;
    overlayd("service rm shop_admin")?;
    admits_only(7107, outside, router).context("after removing the service")?;

    host.kill_agent()?;
    admits_only(7002, outside, router).context("without the agent")?;
    host.start_agent(&[])?;
    host.exec(&["nft", "flush ruleset"])?;
    admits_only(7002, outside, router).context("after a ruleset flush")
}

fn docker(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    let engine = Engine::start(host)?;
    lab.form_cluster()?;
    host.overlayd(&["network", "create", "app"])?.ok()?;
    engine.has_network("app")?;
    host.overlayd(&["policy", "sources", "admin", lab.outside(), "--network", "app"])?.ok()?;
    let run = |name, port| {
        let server = ["image", "httpd", "-f", "-h", "/www"];
        engine.docker(
            &[&["run", "-d", "--network", "app", "--name", name, "-p", port], &server[..]].concat(),
        )
    };
    let unlisted = Client::external(lab, lab.router(), host, 8080)?;
    // Read the rules too: a connection attempt could miss a short gap.
    let is_closed = || {
        let table = host.exec(&["nft", "list", "table", "inet", "overlayd"]).unwrap_or_default();
        ensure!(!table.contains("tcp . 8080 : 169.254.") || table.contains("mesh_acl"), "{table}");
        ensure!(unlisted.tcp().is_err(), "an unlisted client connected");
        Ok(())
    };
    while_probing(is_closed, || {
        run("admin", "8080:80")?;
        Client::external(lab, lab.outside(), host, 8080)?.connects()
    })?;
    run("public", "8081:80")?;
    Client::external(lab, lab.router(), host, 8081)?.connects()?;
    unlisted.is_denied(host, "tcp")
}
