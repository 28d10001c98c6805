//! Metrics, parsed by Prometheus's own client library.

use std::fs;
use std::net::TcpListener;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Host, Lab, Scenario, eventually};
use serde_json::Value;

use crate::drain::Shop;
use crate::top::ASK;

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new("metrics::prometheus_parses_the_metrics", 3, read).full_tier(),
        Scenario::new("metrics::a_stuck_reconcile_pass_is_reported", 1, hanging).full_tier(),
    ]
}

fn read(lab: &Lab) -> Result<()> {
    let [h1, h2, h3] = [1, 2, 3].map(|number| lab.host(number));
    let port = 9947;
    let config = h1.config_file();
    let text = fs::read_to_string(&config)?;
    fs::write(&config, format!("metrics_listen: {}:{port}\n{text}", h1.address()))?;
    let taken = h1.namespace().within(|| {
        TcpListener::bind((h1.address(), port)).context("the port of the metrics is free")
    })?;
    let shop = Shop::open(lab)?;
    eventually("status says that the port is taken", SOON, || {
        let status = h1.overlayd(&["status"])?.to_string();
        ensure!(status.contains("cannot serve metrics") && status.contains("in use"), "{status}");
        Ok(())
    })?;
    drop(taken);

    let url = format!("http://{}:{port}/metrics", h1.address());
    let figures = || Figures::read(h2, &url);
    eventually("another host reads them", SOON, || figures().map(drop))?;
    let before = figures()?;
    for (name, value) in [
        ("node_joined", 1.0),
        ("cluster_members{state=alive}", 3.0),
        ("cluster_members{state=down}", 0.0),
        ("data_plane_networks", 1.0),
    ] {
        ensure!(before.value(name)? == value, "{name}: {before:?}");
    }
    // Connections are balanced and counted on the client's host, host 1.
    let connections = "service_connections_total{service=home_web}";
    shop.client.exec(&["python3", "-c", ASK, "web", "20"])?;
    eventually("they are counted", SOON, || {
        let now = figures()?;
        ensure!(now.value(connections)? == 20.0, "{now:?}");
        ensure!(now.value("data_plane_in_sync")? == 1.0, "{now:?}");
        Ok(())
    })?;
    h3.kill_agent()?;
    eventually("a host that is silent is counted", SOON, || {
        let now = figures()?;
        ensure!(now.value("cluster_members{state=down}")? == 1.0, "{now:?}");
        Ok(())
    })?;
    // The metrics port does not expose the API.
    for path in ["v1/status", "v1/leave"] {
        let place = url.replace("metrics", path);
        let code = h2.exec(&[
            "curl",
            "-s",
            "-X",
            "POST",
            "-o",
            "/dev/null",
            "-w",
            "%{http_code}",
            &place,
        ])?;
        ensure!(code == "404", "{path}: {code}");
    }
    let socket = h1.run_dir().join("api.sock");
    let here = h1.exec(&[
        "curl",
        "-s",
        "--unix-socket",
        &socket.to_string_lossy(),
        "http://overlayd/metrics",
    ])?;
    ensure!(here.contains("overlayd_node_joined 1\n") && here.ends_with("# EOF\n"), "{here}");
    // curl does not ask for OpenMetrics, so it gets the Prometheus text format, which promtool
    // reads.
    ensure!(here.contains("# TYPE overlayd_data_plane_passes_total counter\n"), "{here}");
    Ok(())
}

/// Namespace creation blocks, as it does when the kernel is stuck deleting another namespace.
fn hanging(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let host = lab.host(1);
    host.overlayd(&["network", "create", "app"])?.ok()?;
    let mut slow = host.command("strace");
    slow.args(["-f", "-e", "trace=unshare", "-e", "inject=unshare:delay_enter=20000000"]);
    slow.args(["-p", &host.agent_pid()?.to_string()]);
    let mut slow = host.spawn_command(slow)?;
    slow.expect_output("attached", SOON)?;
    let late = host.spawn(&["run", "--network", "app", "--", "true"])?;
    eventually("status says that it hangs", SOON, || {
        let status = host.overlayd(&["status"])?.to_string();
        ensure!(status.contains("pass_hangs: a reconcile pass"), "{status}");
        ensure!(status.contains("data plane    out of sync"), "{status}");
        Ok(())
    })?;
    // The start must still succeed, although the injected delay is twice the timeout for a start
    // that makes no progress.
    late.wait(2 * SOON)?.ok()?;
    drop(slow);
    eventually("it goes on", SOON, || {
        host.overlayd(&["run", "--network", "app", "--", "true"])?.ok()?;
        let status = host.overlayd(&["status"])?.ok()?;
        ensure!(!status.contains("pass_hangs"), "{status}");
        Ok(())
    })?;

    // A pass that fails again and again is not progress.
    host.overlayd(&["network", "create", "blocked"])?.ok()?;
    let vni = host.json(&["network", "inspect", "blocked"])?["vni"].to_string().parse()?;
    host.namespace().ip(&["link", "add", &overlay::uplink_name(vni), "type", "bridge"])?;
    let blocked = host.spawn(&["run", "--network", "blocked", "--", "true"])?;
    blocked.wait(2 * SOON)?.explains(125, &["was not ready after 10 s", "overlayd status"])?;
    Ok(())
}

/// Metric values by name and labels, without the common prefix.
#[derive(Debug)]
struct Figures(Value);

impl Figures {
    fn read(host: &Host, url: &str) -> Result<Self> {
        let said = host.exec(&["/usr/bin/python3", "-c", READ, url])?;
        Ok(Self(serde_json::from_str(&said)?))
    }

    fn value(&self, name: &str) -> Result<f64> {
        self.0[name].as_f64().with_context(|| format!("no {name} in {:?}", self.0))
    }
}

const READ: &str = "
import json, sys, urllib.request
from prometheus_client.openmetrics.parser import text_string_to_metric_families as families
with urllib.request.urlopen(sys.argv[1], timeout=5) as answer:
    assert answer.headers['Content-Type'].startswith('application/openmetrics-text; version=1.0.0')
    text = answer.read().decode()
def shown(sample):
    labels = ','.join('='.join(label) for label in sorted(sample.labels.items()))
    return sample.name.removeprefix('overlayd_') + (labels and '{' + labels + '}')
print(json.dumps({shown(s): s.value for family in families(text) for s in family.samples}))
";
const SOON: Duration = Duration::from_secs(20);
