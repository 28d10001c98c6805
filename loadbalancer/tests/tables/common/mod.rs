//! Network namespaces with servers and clients. Dropping the lab removes them, even if the test
//! fails.

pub(crate) mod mesh;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::Duration;

use integration::{Namespaces, eventually};
use loadbalancer::{Affinity, Backend, Elements, EndpointMode, Node, Rules, Service};
use nft::{Family, Table, table_script};

const SERVER: &str = include_str!("../../common/server.py");
const CLIENT: &str = include_str!("../../common/client.py");
const ELEMENTS: &str = include_str!("../../common/elements.py");

/// The elements of a table, as `nft` should list them.
fn written(table: &Rules) -> BTreeMap<String, BTreeSet<String>> {
    let sets = table.elements.iter().filter(|(_, of)| !of.is_empty());
    let text = |element: &nft::Element| element.to_string().replace('"', "");
    sets.map(|(set, of)| (set.clone(), of.iter().map(text).collect())).collect()
}

/// The table of a sandbox on one network with `services`, whose ports are published on `nodes`.
pub(crate) fn table_of<'a>(
    services: impl IntoIterator<Item = &'a Service>,
    nodes: &[Node],
) -> Rules {
    Rules { elements: network_elements(services, nodes), ..loadbalancer::sandbox(&[]) }
}

/// The elements that a network with `services` adds to a sandbox's table.
pub(crate) fn network_elements<'a>(
    services: impl IntoIterator<Item = &'a Service>,
    nodes: &[Node],
) -> Elements {
    let services: Vec<_> = services.into_iter().collect();
    let own = |service: &&'a Service| {
        service.ports.iter().map(|p| (*service, p.clone())).collect::<Vec<_>>()
    };
    let ports: Vec<_> = services.iter().flat_map(own).collect();
    let mut all = loadbalancer::published_ports(&ports, nodes);
    for (set, elements) in services.into_iter().flat_map(loadbalancer::virtual_addresses) {
        all.entry(set).or_default().extend(elements);
    }
    all
}

pub(crate) struct Lab {
    namespaces: Namespaces,
    servers: Vec<Child>,
}

pub(crate) fn lab() -> Lab {
    Lab { namespaces: Namespaces::new().expect("/proc is mounted"), servers: Vec::new() }
}

impl Lab {
    pub(crate) fn namespace(&self, ns: &str) {
        self.namespaces.add(ns).expect("this test needs root");
    }

    /// Creates the namespace `nested`, with the addresses 198.51.100.2 and fd51::2. `sandbox`
    /// forwards its traffic, and masquerades what leaves through `eth0`.
    pub(crate) fn nest_in(&self, sandbox: &str) {
        self.namespace("nested");
        self.sh(
            sandbox,
            "sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1
             ip link add in0 type veth peer name eth0 netns @nested; ip link set in0 up
             ip addr add 198.51.100.1/24 dev in0; ip addr add fd51::1/64 dev in0 nodad
             ip addr add fe80::51/64 dev in0 nodad; ip addr add fe80::51/64 dev eth0 nodad",
        );
        self.sh(
            "nested",
            "ip addr add 198.51.100.2/24 dev eth0; ip addr add fd51::2/64 dev eth0 nodad; ip link set eth0 up
             ip route add default via 198.51.100.1; ip -6 route add default via fd51::1",
        );
        let masquerade = "table inet workload {
            chain outbound { type nat hook postrouting priority srcnat; iifname in0 oifname eth0 masquerade; }
        }\n";
        self.nft(sandbox, masquerade);
    }

    fn command(&self, ns: &str, program: &str) -> Command {
        self.namespaces.get(ns).command(program)
    }

    /// Runs a bash script in a namespace. `@name` expands to the full name of namespace `name`.
    pub(crate) fn sh(&self, ns: &str, script: &str) -> String {
        let script = script.replace('@', &self.namespaces.full_name(""));
        run(self.command(ns, "bash").args(["-ec", &script]), "")
    }

    pub(crate) fn nft(&self, ns: &str, script: &str) -> String {
        run(self.command(ns, "nft").args(["-f", "-"]), script)
    }

    /// Loads a table, and checks that `nft` lists the same elements.
    pub(crate) fn load(&self, ns: &str, table: &Rules) {
        self.load_as(Family::Inet, ns, table);
    }

    pub(crate) fn load_as(&self, family: Family, ns: &str, table: &Rules) {
        let mut whole = Table::empty();
        whole.merge(table);
        self.nft(ns, &table_script(family, &whole));
        assert_eq!(self.elements(ns, family), written(table));
    }

    /// Elements of the table as the kernel has them.
    pub(crate) fn elements(&self, ns: &str, family: Family) -> BTreeMap<String, BTreeSet<String>> {
        let family = family.as_str();
        let json =
            run(self.command(ns, "nft").args(["-j", "list", "table", family, "overlayd"]), "");
        let lines = run(Command::new("python3").args(["-c", ELEMENTS]), &json);
        lines.lines().fold(BTreeMap::new(), |mut sets, line| {
            let (set, element) = line.split_once('\t').expect("a set and an element");
            sets.entry(set.into()).or_insert_with(BTreeSet::new).insert(element.into());
            sets
        })
    }

    /// The packet and byte counters of each element of a set.
    pub(crate) fn counted(&self, ns: &str, set: &str) -> BTreeMap<String, (u64, u64)> {
        let listed =
            run(self.command(ns, "nft").args(["list", "set", "inet", "overlayd", set]), "");
        let elements = listed.split_once("elements = {").map_or("", |(_, elements)| elements);
        let count = |element: &str| {
            let words: Vec<&str> = element.split_whitespace().collect();
            let after = |name: &str| {
                let at = words.iter().position(|word| *word == name).expect("counted");
                words[at + 1].trim_end_matches('}').parse().expect("a number")
            };
            let key = words.iter().take_while(|w| !["counter", "expires"].contains(w));
            let key = key.copied().collect::<Vec<_>>().join(" ");
            (key, (after("packets"), after("bytes")))
        };
        elements.split(',').filter(|element| element.contains("packets")).map(count).collect()
    }

    /// Changes the elements of a loaded table, in one transaction.
    pub(crate) fn change(&self, ns: &str, from: &Rules, to: &Rules) {
        assert_eq!(from.ruleset, to.ruleset, "only elements change");
        let none = BTreeSet::new();
        let mut script = String::new();
        // Delete first, because an added element may reuse a key.
        for (verb, these, others) in [("delete", from, to), ("add", to, from)] {
            for (set, elements) in &these.elements {
                for e in elements.difference(others.elements.get(set).unwrap_or(&none)) {
                    script += &format!("{verb} element inet overlayd {set} {{ {e} }}\n");
                }
            }
        }
        self.nft(ns, &script);
        assert_eq!(self.elements(ns, Family::Inet), written(to));
    }

    /// A server that answers with its name and the client's address.
    pub(crate) fn serve(&mut self, ns: &str, port: u16) {
        let mut command = self.command(ns, "python3");
        command.args(["-c", SERVER, ns, &port.to_string()]).stdout(Stdio::piped());
        let mut child = command.spawn().expect("python3 runs");
        let mut said = String::new();
        let out = child.stdout.take().expect("piped");
        self.servers.push(child);
        BufReader::new(out).read_line(&mut said).expect("a line");
        assert_eq!(said, "ready\n", "the server of {ns} listens");
    }

    /// Makes `count` connections, and counts each distinct reply.
    pub(crate) fn ask(
        &self,
        ns: &str,
        protocol: &str,
        address: &str,
        port: u16,
        count: u32,
    ) -> BTreeMap<String, u32> {
        let (port, count) = (port.to_string(), count.to_string());
        let lines = self.client(ns, &["ask", protocol, address, &port, &count]);
        let parse = |line: &String| {
            let (n, answer) = line.split_once(' ').expect("a count and an answer");
            (answer.to_string(), n.parse().expect("a count"))
        };
        lines.iter().map(parse).collect()
    }

    /// Lines that the client prints.
    pub(crate) fn client(&self, ns: &str, args: &[&str]) -> Vec<String> {
        let lines = run(self.command(ns, "python3").args(["-c", CLIENT]).args(args), "");
        lines.lines().map(String::from).collect()
    }

    pub(crate) fn hold(&self, ns: &str, address: &str, port: u16, count: u32) -> Held {
        let (port, count) = (port.to_string(), count.to_string());
        let mut command = self.command(ns, "python3");
        command.args(["-c", CLIENT, "hold", address, &port, &count]);
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("python3 runs");
        let input = child.stdin.take().expect("piped");
        let output = BufReader::new(child.stdout.take().expect("piped"));
        Held { child, input, output }
    }

    /// Connects to each address while `backend` is unreachable. After `withdraw`, the backend refuses
    /// the retransmitted SYNs, like a container that has restarted and does not listen yet.
    pub(crate) fn hold_across_restart(
        &self,
        (client, addresses, port): (&str, [&str; 2], u16),
        backend: &str,
        withdraw: impl FnOnce(),
    ) -> [Held; 2] {
        let unreachable = "table inet test {
            set ports { type nf_proto . inet_service; flags dynamic; size 64; }
            chain input {
                type filter hook input priority 0
                tcp flags == syn add @ports { meta nfproto . tcp sport } drop
            }
        }\n";
        self.nft(backend, unreachable);
        let held = addresses.map(|address| self.hold(client, address, port, 1));
        eventually("both SYNs have arrived", Duration::from_secs(60), || {
            let ports = self.sh(backend, "nft list set inet test ports");
            if ports.contains("ipv4") && ports.contains("ipv6") {
                Ok(())
            } else {
                Err(std::io::Error::other(ports).into())
            }
        })
        .expect("the backend has slots");
        withdraw();
        self.nft(backend, "insert rule inet test input tcp flags == syn reject with tcp reset\n");
        held
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        self.servers.iter_mut().for_each(end);
    }
}

/// Flows that stay open.
pub(crate) struct Held {
    child: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Held {
    /// Sends once on each flow, and counts the replies by protocol and server.
    pub(crate) fn ask(&mut self) -> BTreeMap<String, u32> {
        self.input.write_all(b"\n").expect("the client reads");
        let mut line = String::new();
        self.output.read_line(&mut line).expect("a line");
        let parse = |item: &str| {
            let (who, n) = item.split_once('=').expect("a count");
            (who.to_string(), n.parse().expect("a count"))
        };
        line.trim_end().split(',').map(parse).collect()
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        end(&mut self.child);
    }
}

fn end(child: &mut Child) {
    let _ = child.kill();
    let _ = child.wait();
}

/// Runs a command with `input` on stdin, and returns its stdout.
fn run(command: &mut Command, input: &str) -> String {
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap_or_else(|e| panic!("{command:?}: {e}"));
    let written = child.stdin.take().expect("piped").write_all(input.as_bytes());
    let output = child.wait_with_output().expect("an end");
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?}: {error}");
    written.expect("it read its input");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// A backend `10.0.1.<last>`, `fd01::<last>`.
pub(crate) fn backend(last: u8) -> Backend {
    Backend {
        v4: Some([10, 0, 1, last].into()),
        v6: Some(format!("fd01::{last}").parse().expect("an address")),
        weight: 1,
        local: false,
        same_site: false,
        healthy: true,
        reachable: true,
        draining: false,
    }
}

/// A service `10.0.1.<vip>`, `fd01::<vip>`.
pub(crate) fn service(
    name: &str,
    vip: u8,
    backends: impl IntoIterator<Item = (&'static str, Backend)>,
) -> Service {
    let vips = [format!("10.0.1.{vip}"), format!("fd01::{vip}")];
    Service {
        name: name.into(),
        mode: EndpointMode::Vip(vips.map(|vip| vip.parse().expect("an address")).into()),
        affinity: Affinity::None,
        consistent_buckets: None,
        local_first: false,
        backends: backends.into_iter().map(|(key, b)| (key.to_string(), b)).collect(),
        ports: Vec::new(),
    }
}
