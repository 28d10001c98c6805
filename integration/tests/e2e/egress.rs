//! Egress failover, and external services behind an egress host or a routed endpoint.

use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};
use integration::{Feature, Host, Job, Lab, Sandbox, Scenario, eventually, eventually_equals};

use crate::physical::in_sync;

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new("egress::fails_over_and_back_per_family", 3, failover).full_tier(),
        Scenario::new("egress::external_services_are_probed_on_their_path", 2, external)
            .needs(Feature::SERVICES),
        Scenario::new("egress::the_last_egress_host_and_the_hub_are_not_retired", 3, retirement)
            .full_tier()
            .needs(Feature::SERVICES),
    ]
}

fn retirement(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let overlayd = |line: &str| lab.host(1).overlayd(&Vec::from_iter(line.split(' ')));
    // The hosts have no Docker, and `--abandon-data` skips the search for volumes.
    let retire = || overlayd("node retire h2 --abandon-data");
    overlayd("cluster set hub=h2")?.ok()?;
    retire()?.explains(1, &["nothing was changed", "it is the hub", "cluster set hub=NODE"])?;
    overlayd("cluster set hub=none")?.ok()?;

    overlayd("network create manual --egress h2")?.ok()?;
    retire()?.explains(1, &["only egress host of network manual", "another `--egress`"])?;
    overlayd("network rm manual")?.ok()?;

    let apply = |egress: &str| {
        let network = format!("out: {{x-overlayd: {{egress: [{egress}]}}}}");
        lab.host(1).apply(&format!("name: shop\nnetworks: {{{network}}}\n"))
    };
    apply("h2")?;
    retire()?.explains(1, &["only egress host of network shop_out", "deploy shop again"])?;
    apply("h2, h3")?;
    lab.all_alive()?;
    overlayd("node retire h2 --dry-run")?.explains(1, &["cannot tell whether h2 has data"])?;
    overlayd("node retire h2 --abandon-data --dry-run")?.ok()?;
    overlayd("node rm h3 --force")?.ok()?;
    retire()?.explains(1, &["only egress host of network shop_out that is up"])
}

fn failover(lab: &Lab) -> Result<()> {
    let [h1, h2, h3] = [1, 2, 3].map(|number| lab.host(number));
    lab.form_cluster()?;
    let _server = serve_outside(lab)?;
    h1.overlayd(&["network", "create", "app", "--egress", "h2,h3"])?.ok()?;
    let far = h1.run("app", "far", &["sleep", "600"])?;
    let near = h2.run("app", "near", &["sleep", "600"])?;
    // With a policy, the routers track the connections of isolated (far) and other (near)
    // endpoints.
    h1.overlayd(&["policy", "allow", "--network", "app", "near", "far:80"])?.ok()?;
    let leaves_through = |ipv4: &Host, ipv6: &Host| {
        [&far, &near].into_iter().try_for_each(|client| {
            is_seen_as(client, lab.outside(), &ipv4.address())?;
            is_seen_as(client, &format!("[{}]", lab.outside_v6()), &ipv6.address_v6())
        })
    };
    leaves_through(h2, h2)?;

    h2.namespace().ip(&["route", "del", "default"])?;
    leaves_through(h3, h2)?;
    let problems = h1.json(&["status"])?["problems"].to_string();
    let expected = "network app uses a fallback egress host (h3) for IPv4: h2 has no uplink";
    ensure!(problems.contains(expected) && !problems.contains("IPv6"), "{problems}");

    // A restarted agent withdraws the missing-uplink report that it made before the restart.
    h2.kill_agent()?;
    h2.namespace().ip(&["route", "add", "default", "via", lab.router()])?;
    h2.namespace().ip(&["-6", "route", "del", "default"])?;
    h2.start_agent(&[])?;
    leaves_through(h2, h3)?;
    [h1, h2].into_iter().try_for_each(in_sync)
}

fn external(lab: &Lab) -> Result<()> {
    let [h1, h2] = [1, 2].map(|number| lab.host(number));
    lab.form_cluster()?;
    let _server = serve_outside(lab)?;
    // The first server accepts only the egress host, and the second only the client's host.
    let (good, bad) = (lab.outside(), lab.router());
    let rules = format!(
        "add table inet servers; add chain inet servers in {{ type filter hook input priority 0; }}; \
         add rule inet servers in ip daddr {good} ip saddr != {} tcp dport 8000 reject; \
         add rule inet servers in ip daddr {bad} ip saddr != {} tcp dport 8000 reject",
        h2.address(),
        h1.address()
    );
    lab.fabric().exec(&["nft", &rules])?;
    let create = "network create app --egress h2 --route 198.18.0.0/24=vpn";
    h1.overlayd(&create.split(' ').collect::<Vec<_>>())?.ok()?;
    let stack = format!(
        "name: shop
services:
  db: {{networks: [app], x-overlayd: {{external: ['{good}:8000', '{bad}:8000']}}}}
  office: {{networks: [app], x-overlayd: {{external: ['198.18.0.1:8000', '198.18.0.1:8001']}}}}
networks: {{app: {{external: true}}}}
"
    );
    fs::write(h1.home().join("shop.yaml"), stack)?;
    h1.overlayd(&["apply", "-f", "shop.yaml"])?.ok()?;
    let vpn = h2.run("app", "vpn", &["python3", "-c", SERVER])?;
    vpn.exec(&["ip", "addr", "add", "198.18.0.1/32", "dev", "lo"])?;
    let client = h1.run("app", "client", &["sleep", "600"])?;

    for (service, refusing) in [("shop_db", bad), ("shop_office", ":8001")] {
        eventually("only the backend that refuses this path is unhealthy", SOON, || {
            let backends = h1.list(&["service", "ps", service])?;
            let is_right = |backend: &serde_json::Value| {
                if backend["name"].as_str().is_some_and(|name| name.contains(refusing)) {
                    backend["reason"] == "connection refused (probed through h2)"
                } else {
                    backend["ready"] == true
                }
            };
            ensure!(backends.len() == 2 && backends.iter().all(is_right), "{backends:?}");
            Ok(())
        })?;
    }
    eventually("every connection succeeds", SOON, || {
        (0..8).try_for_each(|_| client.curl("http://db:8000/").map(drop))
    })?;
    is_seen_as(&client, "office", client.v4())
}

/// Waits until the server at `host` sees `source` as the client's address.
fn is_seen_as(client: &Sandbox, host: &str, source: &str) -> Result<()> {
    eventually_equals(&format!("{host} sees {source}"), SOON, source, || {
        client.curl(&format!("http://{host}:8000/"))
    })
}

fn serve_outside(lab: &Lab) -> Result<Job> {
    let mut command = lab.fabric().command("python3");
    command.args(["-c", SERVER]);
    Job::start(command, &lab.directory())
}

/// Responds on port 8000 with the client's address.
const SERVER: &str = "
import socket
server = socket.create_server(('', 8000), family=socket.AF_INET6, dualstack_ipv6=True)
while True:
    client, address = server.accept()
    with client:
        client.settimeout(1)
        try:
            if client.recv(4096):
                client.sendall(b'HTTP/1.0 200 OK\\r\\n\\r\\n' + address[0].replace('::ffff:', '').encode())
        except OSError:
            pass
";
const SOON: Duration = Duration::from_secs(30);
