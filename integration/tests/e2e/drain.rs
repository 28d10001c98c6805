//! Draining: TCP connections get a grace period, UDP flows move at once, and new connections go
//! elsewhere.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use integration::{Host, Job, Lab, Sandbox, Scenario, eventually};
use rustix::process::Signal;

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new("drain::connections_have_their_grace_and_datagrams_move_at_once", 2, drained),
        Scenario::new("drain::a_drained_node_drains_its_backends", 2, node_drained).full_tier(),
        Scenario::new("drain::flows_to_a_backend_that_is_gone_end", 2, gone),
        Scenario::new("drain::flows_without_a_counter_are_deleted_too", 1, uncounted),
        Scenario::new("drain::flows_leave_an_unreachable_backend", 3, out_of_reach).full_tier(),
        Scenario::new("drain::a_flow_older_than_the_service_is_served", 1, early),
        Scenario::new("drain::flows_through_a_published_port_are_drained", 3, drained_outside),
        Scenario::new("drain::a_flow_older_than_the_published_port_is_served", 2, early_outside),
        Scenario::new("drain::an_idle_connection_is_not_forgotten", 1, idle),
        Scenario::new("drain::backends_that_exit_together_are_withdrawn_together", 1, killed),
        Scenario::new("drain::stopping_a_server_loses_no_request", 2, told_to_end),
    ]
}

const GRACE: Duration = Duration::from_secs(4);
const SOON: Duration = Duration::from_secs(20);
pub(crate) const FILE: &str = "\
services:
  web:
    networks: [front]
    x-overlayd: {drain: 4s}
networks:
  front:
    name: front
    ipam: {config: [{subnet: 10.77.0.0/24}]}
";

/// Replies to each line and datagram with its name.
pub(crate) const SERVER: &str = "
import socket, sys, threading
me = sys.argv[1].encode()
udp = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM); udp.bind(('::', 80))
def datagrams():
    while True: udp.sendto(me, udp.recvfrom(99)[1])
def serve(c):
    with c:
        while c.recv(99): c.sendall(me)
threading.Thread(target=datagrams, daemon=True).start()
s = socket.socket(socket.AF_INET6); s.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
s.bind(('::', 80)); s.listen(64)
print('ready', flush=True)
while True: threading.Thread(target=serve, args=(s.accept()[0],), daemon=True).start()
";

/// Repeatedly prints which backend replies on its initial connections, on a new connection, and on
/// one long-lived UDP socket.
const CLIENT: &str = "
import socket, sys, time
host, count = sys.argv[1], int(sys.argv[2])
def asked(s):
    try: s.send(b'x'); return s.recv(99).decode() or '-'
    except socket.timeout: return 'timeout' if s in held else '-'
    except OSError: return '-'
def connect():
    s = socket.socket(); s.settimeout(3); s.connect((host, 80)); return s
held = []
while len(held) < count:
    try: held.append(connect())
    except OSError: time.sleep(0.1)
udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); udp.settimeout(0.3)
while True:
    try: udp.connect((host, 80)); break
    except OSError: time.sleep(0.1)
while True:
    answers = [asked(s) for s in held]
    fresh = '-'
    if count:
        try:
            with connect() as s: fresh = asked(s)
        except OSError: pass
    print(','.join(answers), fresh, asked(udp), flush=True)
    time.sleep(0.05)
";

/// Connects to the backends on hosts 2 and 3. It sends nothing until the connection to host 3 is
/// reset, and then checks that the other one still works.
const IDLE: &str = "
import socket, sys, time
def connect(backend):
    while True:
        try:
            s = socket.create_connection((sys.argv[1], 80), 3); s.send(b'x')
            if s.recv(99) == backend: s.settimeout(None); return s
        except OSError: time.sleep(0.1)
kept, lost = connect(b'h2'), connect(b'h3')
print('ready', flush=True)
try: sys.exit(f'received {lost.recv(99)}')
except ConnectionResetError: kept.send(b'x'); assert kept.recv(99) == b'h2'
";

/// Sends requests from four threads until SIGTERM, then prints the numbers of successes and
/// failures.
const MANY: &str = "
import signal, socket, threading
stop, told = threading.Event(), [0, 0]
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
def ask():
    while not stop.wait(0.02):
        try:
            with socket.create_connection(('web', 80), 3) as s: s.sendall(b'x'); answered = bool(s.recv(99))
        except OSError: answered = False
        told[not answered] += 1
threads = [threading.Thread(target=ask) for _ in range(4)]
for t in threads: t.start()
print('ready', flush=True)
signal.sigwait([signal.SIGTERM])
stop.set()
for t in threads: t.join()
print('answered', told[0], 'failed', told[1])
";

/// Backends are stopped by a signal, without an explicit drain. New ones must pass a health check
/// first, which runs early despite the 30 s interval.
fn told_to_end(lab: &Lab) -> Result<()> {
    let mut shop = Shop::open(lab)?;
    lab.host(1).apply(&FILE.replace("drain: 4s", "drain: 4s, healthcheck: {tcp: 80}"))?;
    all_ready(lab, 2)?;
    let mut command = shop.client.command("python3");
    command.args(["-c", MANY]);
    let mut client = lab.host(1).spawn_command(command)?;
    client.expect_output("ready", SOON)?;
    for n in [3, 4] {
        shop.backends.push(serve(lab.host(n - 2), &format!("w{n}"))?);
        all_ready(lab, 3)?;
        let job = shop.backends.remove(0).into_job();
        let ended = job.stop(Signal::TERM, SOON)?;
        ensure!(ended.code == 128 + 15, "{ended}");
    }
    let said = client.stop(Signal::TERM, SOON)?.ok()?;
    ensure!(said.ends_with(" failed 0\n") && !said.contains("answered 0 "), "{said}");
    Ok(())
}

/// Many sandboxes are killed at once, as by the OOM killer. They must be withdrawn together,
/// because a dead backend gets flows until it is withdrawn.
fn killed(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    let agent = host.spawn_agent(&[])?;
    eventually("the agent answers", SOON, || host.json(&["status"]))?;
    host.overlayd(&["init"])?.ok()?;
    host.overlayd(&["network", "create", "app"])?.ok()?;
    let run = |n: usize| host.run("app", &format!("s{n}"), &["sleep", "600"]);
    let sandboxes = (0..6).map(run).collect::<Result<Vec<_>>>()?;
    agent.signal(Signal::STOP)?;
    for sandbox in sandboxes {
        let pid = sandbox.pid();
        sandbox.into_job().signal(Signal::KILL)?;
        eventually("it is gone", SOON, || {
            ensure!(!std::path::Path::new(&format!("/proc/{pid}")).exists(), "{pid} is there");
            Ok(())
        })?;
    }
    agent.signal(Signal::CONT)?;
    let mut seen = BTreeSet::new();
    eventually("all are withdrawn", SOON, || {
        seen.insert(host.list(&["endpoint", "ls"])?.len());
        ensure!(seen.contains(&0), "{seen:?} were there");
        Ok(())
    })?;
    ensure!(seen.is_subset(&[0, 6].into()), "they went one after the other: {seen:?}");
    Ok(())
}

/// The stack file with a grace period that outlasts any test. Applying the original afterwards
/// shortens the drains in progress.
fn long_grace(file: &str) -> String {
    file.replace("drain: 4s", "drain: 1h")
}

fn drained(lab: &Lab) -> Result<()> {
    let (shop, h1) = (Shop::open(lab)?, lab.host(1));
    h1.apply(&long_grace(FILE))?;
    let mut client = Client::start(h1, &shop.client, "web", HELD)?;
    let before =
        client.until("both serve", |said| said.held_at("h1") > 0 && said.held_at("h2") > 0)?;
    let requested = Instant::now();
    h1.overlayd(&["service", "drain", "web", "w2"])?.ok()?;
    let during =
        client.until("nothing new goes to h2", |said| said.fresh == "h1" && said.udp == "h1")?;
    ensure!(during.held == before.held, "connections have not lived on: {during:?}");
    eventually("the drain is listed", SOON, || {
        h1.overlayd(&["service", "ps", "web"])?.prints(&["drain", "end in"])
    })?;

    h1.apply(FILE)?;
    let after = client.until("connections to h2 end", |said| said.held_at("h2") == 0)?;
    had_grace(requested)?;
    ensure!(after.held_at("h1") == before.held_at("h1"), "others ended too: {after:?}");
    h1.overlayd(&["service", "drain", "--undo", "web", "w2"])?.ok()?;
    client.until("new ones go there again", |said| said.fresh == "h2")?;
    Ok(())
}

/// Checks that most of the grace period has passed. There is no upper bound, so a slow machine
/// cannot fail the check.
fn had_grace(requested: Instant) -> Result<()> {
    ensure!(requested.elapsed() > GRACE * 3 / 4, "closed after {:?}", requested.elapsed());
    Ok(())
}

fn node_drained(lab: &Lab) -> Result<()> {
    let (shop, h1) = (Shop::open(lab)?, lab.host(1));
    h1.apply(&long_grace(FILE))?;
    let mut client = Client::start(h1, &shop.client, "web", HELD)?;
    client.until("both serve", |said| said.held_at("h1") > 0 && said.held_at("h2") > 0)?;
    let requested = Instant::now();
    h1.overlayd(&["node", "drain", "h2"])?.ok()?;
    let during =
        client.until("nothing new goes to h2", |said| said.fresh == "h1" && said.udp == "h1")?;
    ensure!(during.held_at("h2") > 0 && during.held_at("-") == 0, "{during:?}");
    h1.apply(FILE)?;
    let after = client.until("connections to h2 end", |said| said.held_at("h2") == 0)?;
    had_grace(requested)?;
    ensure!(after.held_at("h1") > 0, "{after:?}");
    Ok(())
}

fn gone(lab: &Lab) -> Result<()> {
    let shop = Shop::open(lab)?;
    // This server outlives its endpoint, so it never closes its connections.
    let (h2, space) = (lab.host(2), lab.namespace("box")?);
    let path = space.path().to_string_lossy().into_owned();
    let attach =
        ["attach", "--network", "front", "--name", "w3", "--service", "web", "--netns", &path];
    let mut command = space.command("python3");
    command.args(["-c", SERVER, "box"]);
    let _server = h2.spawn_command(command)?;
    // A plain detach must not wait for the grace period.
    for (detach, file) in [
        (&["detach", "front/w3"][..], long_grace(FILE).as_str()),
        (&["detach", "--drain", "front/w3"], FILE),
    ] {
        h2.apply(file)?;
        h2.overlayd(&attach)?.ok()?;
        // The next client opens its connections only once, so host 1 must have the backend by then.
        Client::start(lab.host(1), &shop.client, "web", 1)?
            .until("the box gets connections", |said| said.fresh == "box")?;
        let mut client = Client::start(lab.host(1), &shop.client, "web", HELD)?;
        let before = client.until("the box serves", |said| said.held_at("box") > 0)?;
        let requested = Instant::now();
        let job = h2.spawn(detach)?;
        let after = client.until("connections to the box end", |said| said.held_at("box") == 0)?;
        if detach.contains(&"--drain") {
            had_grace(requested)?;
        }
        ensure!(after.held_at("-") == before.held_at("box"), "{before:?}, {after:?}");
        client.until("datagrams go elsewhere", |said| ["h1", "h2"].contains(&said.udp.as_str()))?;
        job.wait(SOON)?.ok()?;
    }
    Ok(())
}

/// Dumping a sandbox's conntrack table is slow, so sandboxes without a counter for the backend are
/// swept one at a time.
fn uncounted(lab: &Lab) -> Result<()> {
    let (mut shop, host) = (Shop::open(lab)?, lab.host(1));
    // Use a long grace period, because the agent sweeps all sandboxes one grace period after its
    // own start.
    host.apply(&long_grace(FILE))?;
    let run = |n| host.run("front", &format!("c{n}"), &["sleep", "600"]);
    let others = (0..4).map(run).collect::<Result<Vec<_>>>()?;
    let flows = |sandbox: &Sandbox| {
        Ok(!sandbox.exec(&["conntrack", "-L", "-p", "udp", "--dport", "9"])?.is_empty())
    };
    let has_flows = || others.iter().map(flows).collect::<Result<Vec<_>>>();
    let send = "sysctl -w net.netfilter.nf_conntrack_udp_timeout=600; echo >/dev/udp/web/9";
    for (n, sandbox) in others.iter().enumerate() {
        sandbox.exec(&["bash", "-ec", send])?;
        if n >= 2 {
            // Simulate counters that have expired after a day without traffic.
            sandbox.exec(&["nft", "flush set inet overlayd vip_count_sent4"])?;
            sandbox.exec(&["nft", "flush set inet overlayd vip_count_sent6"])?;
        }
    }
    ensure!(has_flows()? == [true; 4]);
    shop.backends.clear();
    eventually("every flow has ended", SOON, || {
        let has = has_flows()?;
        ensure!(has == [false; 4], "{has:?}");
        Ok(())
    })
}

fn out_of_reach(lab: &Lab) -> Result<()> {
    let shop = Shop::open(lab)?;
    let h1 = lab.host(1);
    h1.apply(&published())?;
    let mut idle = Vec::new();
    for (mut command, address) in [
        (shop.client.command("python3"), "web".to_owned()),
        (lab.fabric().command("python3"), h1.address()),
    ] {
        command.args(["-c", IDLE, &address]);
        let mut job = h1.spawn_command(command)?;
        job.expect_output("ready", SOON)?;
        idle.push(job);
    }
    // Start clients until one is balanced to host 3.
    let mut client = eventually("a client's datagrams go to h3", Duration::from_secs(30), || {
        let mut client = Client::start(lab.host(1), &shop.client, "web", 0)?;
        let said = client.until("it is answered", |said| said.udp != "-")?;
        ensure!(said.udp == "h3", "{said:?}");
        Ok(client)
    })?;
    lab.cut(&[1], &[3])?;
    client.until("its datagrams go elsewhere", |said| ["h1", "h2"].contains(&said.udp.as_str()))?;
    idle.into_iter().try_for_each(|job| job.wait(SOON)?.ok().map(drop))
}

fn early(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let h1 = lab.host(1);
    let file = FILE.replace("{drain: 4s}", "{vip: 10.77.0.200}");
    let without = file.replace("  web:", "  other:").replace(".200}", ".201}");
    h1.apply(&without)?;
    let client = h1.run("front", "client", &["sleep", "600"])?;
    let _server = serve(h1, "w1")?;
    let mut client = Client::start(h1, &client, "10.77.0.200", 0)?;
    client.until("it speaks to nobody", |said| said.udp == "-")?;
    h1.apply(&file)?;
    client.until("it is served", |said| said.udp == "h1")?;
    Ok(())
}

fn drained_outside(lab: &Lab) -> Result<()> {
    let _shop = Shop::open(lab)?;
    let (h1, h3) = (lab.host(1), lab.host(3));
    h1.apply(&long_grace(&published()))?;
    let mut command = lab.fabric().command("python3");
    command.args(["-c", CLIENT, &h3.address(), &HELD.to_string()]);
    let mut client = Client(h3.spawn_command(command)?);
    let serves = |said: &Said| ["h1", "h2", "h3"].iter().all(|host| said.held_at(host) > 0);
    let before = client.until("all serve", serves)?;
    let requested = Instant::now();
    for host in ["h1", "h2"] {
        h1.overlayd(&["node", "drain", host])?.ok()?;
    }
    let only_h3 = |said: &Said| said.fresh == "h3" && said.udp == "h3";
    let during = client.until("nothing new goes to h1 and h2", only_h3)?;
    ensure!(during.held == before.held, "{before:?}, {during:?}");
    h1.apply(&published())?;
    let after = client.until("connections to them end", |said| {
        said.held_at("h1") == 0 && said.held_at("h2") == 0
    })?;
    had_grace(requested)?;
    ensure!(after.held_at("h3") == before.held_at("h3"), "{before:?}, {after:?}");
    h1.apply(FILE)?;
    let nobody = |said: &Said| said.held_at("-") == HELD && said.udp == "-" && said.fresh == "-";
    client.until("the port leads nowhere", nobody)?;
    Ok(())
}

fn early_outside(lab: &Lab) -> Result<()> {
    let _shop = Shop::open(lab)?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    let mut command = lab.fabric().command("python3");
    command.args(["-c", CLIENT, &h2.address(), "0"]);
    let mut client = Client(h2.spawn_command(command)?);
    client.until("it speaks to nobody", |said| said.udp == "-")?;
    h1.apply(&published())?;
    client.until("it is served", |said| said.udp.starts_with('h'))?;
    Ok(())
}

/// The stack file, with the port published on every node.
fn published() -> String {
    FILE.replace("    x-overlayd", "    ports: ['80:80', '80:80/udp']\n    x-overlayd")
}

/// overlayd's namespaces keep a long conntrack timeout even if the host has a short one, such as
/// the 15 minutes that IPVS uses.
fn idle(lab: &Lab) -> Result<()> {
    let h1 = lab.host(1);
    h1.exec(&["sh", "-c", &format!("echo 900 >{ESTABLISHED}")])?;
    let shop = Shop::open(lab)?;
    let mut client = Client::start(lab.host(1), &shop.client, "web", 1)?;
    client.until("it is served", |said| said.held_at("h1") == 1)?;
    let hidden = h1.hidden_namespaces();
    ensure!(hidden.len() >= 3, "a network and two sandboxes: {hidden:?}");
    for space in hidden {
        let seconds: u64 = space.exec(&["cat", ESTABLISHED])?.trim().parse()?;
        ensure!(seconds >= 5 * 24 * 3600, "{seconds} s in {space:?}");
    }
    Ok(())
}

const ESTABLISHED: &str = "/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_established";

/// The number of long-lived connections. One of three backends gets none once in 3 million runs.
const HELD: usize = 40;

/// The service `web`, and a client on host 1. Each host has a backend (`w1` and so on) that replies
/// with the host's name.
pub(crate) struct Shop {
    pub(crate) client: Sandbox,
    backends: Vec<Sandbox>,
}

impl Shop {
    pub(crate) fn open(lab: &Lab) -> Result<Self> {
        lab.form_cluster()?;
        lab.host(1).apply(FILE)?;
        let mut backends = Vec::new();
        for (at, host) in lab.hosts().iter().enumerate() {
            host.expect_network("front")?;
            backends.push(serve(host, &format!("w{}", at + 1))?);
        }
        // Wait for the backends before starting the client, so that its first rules include them
        // all.
        all_ready(lab, backends.len())?;
        let client = lab.host(1).run("front", "client", &["sleep", "600"])?;
        Ok(Self { client, backends })
    }
}

fn all_ready(lab: &Lab, count: usize) -> Result<()> {
    eventually("every backend has traffic", Duration::from_secs(10), || {
        for host in lab.hosts() {
            let listed = host.list(&["service", "ps", "web"])?;
            let ready = listed.iter().filter(|backend| backend["ready"] == true).count();
            ensure!(ready == count && listed.len() == count, "{listed:?}");
        }
        Ok(())
    })
}

fn serve(host: &Host, name: &str) -> Result<Sandbox> {
    let server = ["python3", "-c", SERVER, host.name()];
    let mut backend = host.run_with("front", name, &["--service", "web"], &server)?;
    backend.job().expect_output("ready", SOON)?;
    Ok(backend)
}

/// A TCP and UDP client.
struct Client(Job);

/// The backends that replied to a client. `-` means no reply. A long-lived connection that hangs
/// instead of being reset shows `timeout`.
#[derive(Clone, Debug)]
struct Said {
    held: Vec<String>,
    fresh: String,
    udp: String,
}

impl Client {
    /// Starts a client in a sandbox on `host`, with `held` long-lived connections.
    fn start(host: &Host, from: &Sandbox, of: &str, held: usize) -> Result<Self> {
        let mut command = from.command("python3");
        command.args(["-c", CLIENT, of, &held.to_string()]);
        Ok(Self(host.spawn_command(command)?))
    }

    /// Waits until the latest report satisfies `is_so`, and returns it.
    fn until(&mut self, what: &str, is_so: impl Fn(&Said) -> bool) -> Result<Said> {
        self.0.until(what, Duration::from_secs(15), |text| {
            let complete = text.rsplit_once('\n')?.0;
            Said::read(complete.lines().last()?).filter(&is_so)
        })
    }
}

impl Said {
    fn read(line: &str) -> Option<Self> {
        let mut parts = line.split(' ');
        let mut part = || parts.next().map(str::to_owned);
        let held = part()?.split(',').map(str::to_owned).collect();
        Some(Self { held, fresh: part()?, udp: part()? })
    }

    /// The number of long-lived connections that `host` serves.
    fn held_at(&self, host: &str) -> usize {
        self.held.iter().filter(|answer| *answer == host).count()
    }
}
