//! `overlayd why`: one fault at a time, and the stage that it names for each.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Host, Lab, Namespace, Scenario, echo, eventually};
use serde_json::Value;

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![Scenario::new("why::each_fault_is_blamed_on_its_stage", 3, faults).full_tier()]
}

const FILE: &str = "\
name: shop
services:
  db: {networks: [app], ports: ['8080:5432']}
  idle: {networks: [app]}
  sick:
    networks: [app]
    x-overlayd: {healthcheck: {tcp: 81}}
    healthcheck: {interval: 1s, timeout: 1s, retries: 1}
networks:
  app: {name: app, ipam: {config: [{subnet: 10.77.0.0/24}]}}
  back: {name: back, driver_opts: {encrypted: ''}}
  closed: {name: closed, internal: true}
";

/// Listens on one address and port, in that address's family only.
const LISTEN: &str = "
import socket, sys
family = socket.AF_INET6 if ':' in sys.argv[1] else socket.AF_INET
server = socket.create_server((sys.argv[1], int(sys.argv[2])), family=family)
while True:
    server.accept()[0].close()
";

/// A change that breaks a path, and that is undone before the next.
enum Fault<'a> {
    /// The client asks for something that does not work.
    Mistake,
    /// A server on h2, with its name, its service and the address and port that it listens on.
    Server(&'a str, Option<&'a str>, &'a str, &'a str),
    /// A base chain in a namespace: its hook, and its policy or rule.
    Filter(&'a Namespace, &'a str, &'a str),
    /// The conntrack table of a namespace is filled to its limit.
    FullConntrack(&'a Namespace),
    /// A policy that isolates `db`.
    Policy,
    /// The keeper on h1 gets SIGSTOP.
    StoppedKeeper,
}

fn faults(lab: &Lab) -> Result<()> {
    use Fault::{Filter, FullConntrack, Mistake, Policy, Server, StoppedKeeper};
    lab.form_cluster()?;
    let [h1, h2, h3] = [1, 2, 3].map(|n| lab.host(n));
    let _upstream = lab.name_server("www.example", lab.outside().parse()?)?;
    let _site = lab.fabric().within(|| Ok(std::net::TcpListener::bind((lab.outside(), 443))?))?;
    h1.apply(FILE)?;
    [h2, h3].iter().try_for_each(|host| host.expect_network("closed"))?;
    let db = h2.run_with("app", "db-1", &["--service", "shop_db"], &echo("db-1", &["5432"]))?;
    let idle = |host: &Host, network, name| host.run(network, name, &["sleep", "600"]);
    let _web = idle(h1, "app", "web")?;
    let _job = idle(h3, "app", "job")?;
    let _vault = idle(h1, "back", "vault")?;
    let _audit = idle(h3, "back", "audit")?;
    let _jail = idle(h1, "closed", "jail")?;

    let by_ipv6 = format!("web [{}]:5432", db.v6());
    for question in [
        "web db:5432",
        "web db",
        "web db:5432/udp",
        &by_ipv6,
        "shop_db web",
        "job db.app:5432",
        "vault audit",
        "web www.example:443",
        "outside h1:8080",
        "outside shop_db",
    ] {
        works(h1, question)?;
    }
    eventually("a manager checks every stage", TIMEOUT, || {
        let (_, answer) = ask(h1, "web db:5432")?;
        ensure!(first(&answer, "not_checked").is_none(), "{answer:#}");
        Ok(())
    })?;
    // Retry until the words appear, because `why` also exits with 0 if a host responds too late for
    // some stages.
    let text = |host: &Host, from, to, words: &str| {
        eventually(&format!("why says {words}"), TIMEOUT, || {
            let text = host.overlayd(&["why", from, to])?.ok()?;
            ensure!(text.contains(words), "{text}");
            Ok(text)
        })
    };
    text(h1, "web", "job", "Ping works.")?;
    let from_worker = text(h3, "job", "db:5432", "listener   not checked: only a manager")?;
    let text = text(h1, "web", "db:5432", "works.\n")?;
    ensure!(text.contains("1 of 1 healthy: db-1 on h2") && text.ends_with("works.\n"), "{text}");

    // A worker probes only from its own endpoints, and learns nothing of other hosts' processes.
    h3.overlayd(&["why", "web", "db:5432"])?.explains(1, &["worker"])?;
    ensure!(!from_worker.contains("python"), "{from_worker}");

    let [net1, net2, net3] = [h1, h2, h3].map(Host::namespace);
    let (fabric, inside_db) = (lab.fabric(), &Namespace::of_process(db.pid()));
    let vni = &h1.json(&["network", "inspect", "app"])?["vni"];
    let app_on_h1 = &Namespace::at(h1.run_dir().join(format!("netns/net-{vni}")));
    let by_address = format!("vault {}:5432", db.v4());
    let dead_upstream = format!("upstream DNS server {}:53 does not respond", lab.router());
    #[rustfmt::skip]
    let table = [
        (Mistake, "web dbb:5432", "dns", "nothing on app is named dbb; did you mean db?"),
        (Mistake, "vault db:5432", "dns", "db is on network app, but vault is only on back"),
        (Mistake, &by_address, "network", "vault is only on back"),
        (Mistake, "web 10.77.0.99:80", "network", "no endpoint or service"),
        (Mistake, "web idle:80", "backends", "has no backend"),
        (Mistake, "web db:5433", "listener", "listens on [::]:5432"),
        (Mistake, "web db:53/udp", "listener", "nothing in db-1 listens on 53/udp"),
        (Mistake, "web job:80", "listener", "or on any other tcp port"),
        (Mistake, "jail 198.51.100.1:443", "egress", "only on internal networks"),
        (Mistake, "outside h1:8081", "port", "h1 does not publish 8081/tcp"),
        (Server("lo", None, "127.0.0.1", "80"), "web lo:80", "listener", "python3 in lo listens on 127.0.0.1:80 only"),
        (Mistake, "web lo:80", "dns", "lo is not running"),
        (Server("six", None, "::", "80"), "web six:80", "listener", "refuses IPv4"),
        (Server("db-2", Some("shop_db"), "127.0.0.1", "5432"), "web db:5432", "listener", "in db-2 listens on 127.0.0.1"),
        (Server("sick-1", Some("shop_sick"), "0.0.0.0", "80"), "web sick:81", "backends", "Connection refused"),
        (Policy, "web db-1:5433", "policy", "web may not reach db-1:5433"),
        (Filter(inside_db, "input", "tcp dport 5432 drop"), "web db:5432", "firewall", "chain c of table inet fault in db-1 drops the probe"),
        (Filter(fabric, "input", "udp dport 53 reject"), "web new.example:443", "dns", &dead_upstream),
        (StoppedKeeper, "web db:5432", "dns", "the keeper on h1"),
        (Filter(net1, "forward", "policy drop"), "web 198.51.100.1:443", "firewall", "on h1 drops outbound"),
        (Filter(net2, "forward", "policy drop"), "outside h2:8080", "firewall", "on h2 drops traffic to published"),
        (Filter(net2, "input", "udp dport 7948 meta length > 1300 drop"), "web db:5432", "mtu", "1450-byte packets are lost from h1 to h2"),
        (FullConntrack(app_on_h1), "outside h1:8080", "conntrack", "the table of the network on h1 has"),
        (Filter(net2, "input", "udp dport 7948 drop"), "web db:5432", "tunnel", "7948 are lost from h1 to h2. On h2: nft insert rule inet fault c udp dport 7948 accept"),
        (Filter(net1, "input", "udp dport 7949 drop"), "vault audit", "tunnel", "7949 are lost from h3 to h1"),
    ];
    for (fault, question, stage, words) in &table {
        fault.during(lab, || blames(h1, question, stage, words))?;
    }

    net3.ip(&["link", "set", "eth0", "down"])?;
    blames(h1, "web job", "tunnel", "h3 is unreachable from h1")
}

impl Fault<'_> {
    fn during(&self, lab: &Lab, check: impl FnOnce() -> Result<()>) -> Result<()> {
        let (h1, h2) = (lab.host(1), lab.host(2));
        match *self {
            Self::Mistake => check(),
            Self::Server(name, service, address, port) => {
                let flags: Vec<_> =
                    service.into_iter().flat_map(|name| ["--service", name]).collect();
                let server =
                    h2.run_with("app", name, &flags, &["python3", "-c", LISTEN, address, port])?;
                check()?;
                h2.overlayd(&["detach", server.id()])?.ok().map(drop)
            }
            Self::Filter(namespace, hook, rule) => {
                let chain = format!("type filter hook {hook} priority -10; {rule};");
                namespace
                    .exec(&["nft", &format!("table inet fault {{ chain c {{ {chain} }}; }}")])?;
                check()?;
                namespace.exec(&["nft", "delete table inet fault"]).map(drop)
            }
            Self::FullConntrack(namespace) => {
                let script = include_str!("why/conntrack.py");
                let mut fill = namespace.command("python3");
                fill.args(["-c", script, "fill"]);
                let mut fill = h1.spawn_command(fill)?;
                fill.expect_output("full", TIMEOUT)?;
                check()?;
                drop(fill);
                namespace.exec(&["python3", "-c", script, "flush"]).map(drop)
            }
            Self::Policy => {
                let policy = h1.json(&["policy", "allow", "web", "db-1:5432"])?;
                check()?;
                let allowed = works(h1, "web db:5432")?;
                ensure!(allowed.to_string().contains("allowed by"), "{allowed}");
                let id = policy["id"].as_str().context("the policy has no id")?;
                h1.overlayd(&["policy", "rm", id])?.ok().map(drop)
            }
            Self::StoppedKeeper => {
                let traces = h1.traces()?;
                let keeper = traces.having("keeper --run-dir").next().context("no keeper runs")?;
                let pid = keeper.split(' ').nth(1).context("a process has a pid")?;
                h1.exec(&["kill", "-STOP", pid])?;
                let checked = check();
                h1.exec(&["kill", "-CONT", pid])?;
                checked
            }
        }
    }
}

/// Runs `overlayd why --json`, and returns its exit code and parsed output.
fn ask(host: &Host, question: &str) -> Result<(i32, Value)> {
    let words: Vec<_> = ["why", "--json"].into_iter().chain(question.split(' ')).collect();
    let done = host.overlayd(&words)?;
    Ok((done.code, serde_json::from_str(&done.stdout).with_context(|| done.to_string())?))
}

fn first<'a>(answer: &'a Value, result: &str) -> Option<&'a Value> {
    answer["stages"].as_array()?.iter().find(|stage| stage["result"] == result)
}

/// Waits until the connection works without a warning.
fn works(host: &Host, question: &str) -> Result<Value> {
    eventually(&format!("why {question} finds nothing"), TIMEOUT, || {
        let (code, answer) = ask(host, question)?;
        ensure!(
            code == 0 && answer["ok"] == true && first(&answer, "warning").is_none(),
            "{answer:#}"
        );
        Ok(answer)
    })
}

/// Waits until `stage` is the first to fail, and its message and hint contain `words`.
fn blames(host: &Host, question: &str, stage: &str, words: &str) -> Result<()> {
    eventually(&format!("why {question} blames {stage}: {words}"), TIMEOUT, || {
        let (code, answer) = ask(host, question)?;
        let is_cause = |cause: &Value| {
            let texts = cause["message"].as_str().zip(cause["hint"].as_str());
            cause["stage"] == stage
                && texts.is_some_and(|(message, hint)| format!("{message}. {hint}").contains(words))
        };
        ensure!(code == 1 && first(&answer, "failed").is_some_and(is_cause), "{answer:#}");
        Ok(())
    })
}

const TIMEOUT: Duration = Duration::from_secs(20);
