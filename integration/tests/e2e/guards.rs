//! Anti-spoofing: frames that a host must drop.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Host, Lab, Sandbox, Scenario, eventually};

pub(crate) fn scenarios() -> Vec<Scenario> {
    let scenarios = [
        Scenario::new(
            "guards::only_members_and_only_their_own_macs_get_in",
            3,
            only_members_and_their_own_macs,
        ),
        Scenario::new(
            "guards::nothing_in_clear_gets_into_an_encrypted_network",
            2,
            nothing_in_clear,
        ),
    ];
    scenarios.into_iter().flat_map(Scenario::on_both_paths).collect()
}

/// Host 3 is a non-member on the same underlay.
fn only_members_and_their_own_macs(lab: &Lab) -> Result<()> {
    lab.form_cluster_of(2)?;
    let (h1, h2, non_member) = (lab.host(1), lab.host(2), lab.host(3));
    let mut scene = Scene::new(h1, h2, &[])?;
    let (to, own) = (scene.ear_mac.clone(), scene.mouth_mac.clone());

    // Control: a valid frame from host 2 is accepted. Each forged frame below differs from it in
    // one respect.
    scene.send(h2, 7948, &own, "genuine")?;
    scene.hears("genuine")?;
    let before = dropped(h1)?;
    scene.send(non_member, 7948, &own, "stranger")?;
    scene.send(h2, 7948, "02:00:00:00:00:99", "unknown-mac")?;
    scene.send(h2, 7948, &to, "stolen-mac")?;
    // Once this valid frame arrives, the earlier ones have been processed.
    scene.send(h2, 7948, &own, "last")?;
    scene.hears("last")?;
    let heard = scene.ear.job().stdout();
    for forged in ["stranger", "unknown-mac", "stolen-mac"] {
        ensure!(!heard.contains(forged), "a forged frame got in: {heard}");
    }
    counted(h1, before + 3)
}

/// An encrypted network drops cleartext VXLAN, even from a member.
fn nothing_in_clear(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    let mut scene = Scene::new(h1, h2, &["--encrypted"])?;
    let own = scene.mouth_mac.clone();
    let before = dropped(h1)?;
    // The ports of plain VXLAN, WireGuard, and VXLAN inside WireGuard.
    for port in [7948, 7949, 7950] {
        scene.send(h2, port, &own, "in-clear")?;
    }
    counted(h1, before + 3)?;
    let say = "import socket, sys; socket.socket(socket.AF_INET, socket.SOCK_DGRAM).sendto(b'sealed', (sys.argv[1], 9999))";
    scene.mouth.exec(&["python3", "-c", say, scene.ear.v4()])?;
    scene.hears("sealed")?;
    let heard = scene.ear.job().stdout();
    ensure!(!heard.contains("in-clear"), "a frame in clear got in: {heard}");
    Ok(())
}

/// A network with an endpoint on each of two hosts. The first prints the datagrams that it
/// receives.
struct Scene<'a> {
    host: &'a Host,
    vni: String,
    ear: Sandbox,
    ear_mac: String,
    mouth: Sandbox,
    mouth_mac: String,
}

impl<'a> Scene<'a> {
    fn new(h1: &'a Host, h2: &Host, options: &[&str]) -> Result<Self> {
        h1.overlayd(&[&["network", "create", "app"], options].concat())?.ok()?;
        h2.expect_network("app")?;
        let mut ear = h1.run("app", "ear", &["python3", "-u", "-c", LISTEN])?;
        ear.job().expect_output("listening", Duration::from_secs(10))?;
        let mouth = h2.run("app", "mouth", &["sleep", "600"])?;
        eventually("the network works", Duration::from_secs(10), || mouth.ping(ear.v4()))?;
        let mac = |name: &str| -> Result<String> {
            let endpoint = h1.json(&["endpoint", "inspect", &format!("app/{name}")])?;
            Ok(endpoint["mac"].as_str().context("an endpoint has a MAC")?.to_owned())
        };
        let vni = h1.json(&["network", "inspect", "app"])?["vni"].to_string();
        Ok(Self { host: h1, vni, ear_mac: mac("ear")?, mouth_mac: mac("mouth")?, ear, mouth })
    }

    /// Sends `text` in a VXLAN packet from `from` to `port` on the receiver's host. The inner frame
    /// is the sending endpoint's, with `source` as its MAC address.
    fn send(&self, from: &Host, port: u16, source: &str, text: &str) -> Result<()> {
        let (own, wire, port) = (underlay_mac(from)?, underlay_mac(self.host)?, port.to_string());
        let (at, to) = (from.address(), self.host.address());
        let outer = [own.as_str(), &wire, &at, &to, &port, &self.vni];
        let inner = [source, &self.ear_mac, self.mouth.v4(), self.ear.v4(), text];
        from.exec(&[&["python3", "-c", SEND][..], &outer, &inner].concat()).map(drop)
    }

    fn hears(&mut self, text: &str) -> Result<()> {
        let what = format!("{text:?}");
        self.ear
            .job()
            .until(&what, Duration::from_secs(5), |heard| heard.contains(text).then_some(()))
    }
}

fn counted(host: &Host, at_least: u64) -> Result<()> {
    eventually("the drops are counted", Duration::from_secs(40), || {
        let now = dropped(host)?;
        ensure!(now >= at_least, "{now} of {at_least}");
        Ok(())
    })
}

fn underlay_mac(host: &Host) -> Result<String> {
    let links: serde_json::Value =
        serde_json::from_str(&host.namespace().ip(&["-j", "link", "show", "dev", "eth0"])?)?;
    Ok(links[0]["address"].as_str().context("eth0 has a MAC")?.to_owned())
}

/// The number of frames dropped by anti-spoofing rules, according to `status`.
fn dropped(host: &Host) -> Result<u64> {
    let status = host.json(&["status"])?;
    let reasons = status["data_plane"]["dropped"].as_object().context("no drop counters")?;
    Ok(reasons.values().filter_map(serde_json::Value::as_u64).sum())
}

const LISTEN: &str = "import socket
s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
s.bind(('', 9999))
print('listening')
while True:
    print(s.recv(1500).decode())";

/// Sends a UDP datagram for port 9999 inside VXLAN (RFC 7348, section 5). A raw socket on eth0
/// bypasses the host's rules, which block VXLAN from userspace. Arguments: outer source and
/// destination MACs and addresses; port; VNI; the same four for the inner frame; text.
const SEND: &str = "import socket, struct, sys
u_src_mac, u_dst_mac, u_src, u_dst, u_port, vni, src_mac, dst_mac, src, dst, text = sys.argv[1:]
def datagram(src_mac, dst_mac, src, dst, port, payload):
    mac = lambda m: bytes.fromhex(m.replace(':', ''))
    udp = struct.pack('>HHHH', port, port, 8 + len(payload), 0) + payload
    head = struct.pack('>BBHHHBBH4s4s', 0x45, 0, 20 + len(udp), 1, 0, 64, 17, 0, socket.inet_aton(src), socket.inet_aton(dst))
    total = sum(struct.unpack('>10H', head))
    while total >> 16: total = (total & 0xffff) + (total >> 16)
    head = head[:10] + struct.pack('>H', total ^ 0xffff) + head[12:]
    return mac(dst_mac) + mac(src_mac) + b'\\x08\\x00' + head + udp
vxlan = struct.pack('>II', 0x08000000, int(vni) << 8) + datagram(src_mac, dst_mac, src, dst, 9999, text.encode())
s = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
s.bind(('eth0', 0))
s.send(datagram(u_src_mac, u_dst_mac, u_src, u_dst, int(u_port), vxlan))";
