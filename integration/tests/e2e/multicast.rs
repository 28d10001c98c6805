//! Which multicast and broadcast crosses hosts.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Lab, Namespace, Scenario, eventually};

use crate::fast_path_routed::routers;

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new("multicast::programs_on_two_hosts_find_each_other", 2, find_each_other),
        Scenario::new("multicast::a_router_does_not_become_a_remote_gateway", 2, own_gateway)
            .full_tier(),
    ]
}

/// Announces a printer by multicast DNS (RFC 6762).
const PRINTER: &str = "
import socket, time, zeroconf
own = socket.gethostbyname(socket.gethostname())
info = zeroconf.ServiceInfo('_ipp._tcp.local.', 'Ink._ipp._tcp.local.', port=631, addresses=[socket.inet_aton(own)], server='ink.local.')
zeroconf.Zeroconf(interfaces=[own]).register_service(info)
print('ready', flush=True)
time.sleep(600)
";

/// Looks for that printer.
const FIND: &str = "
import socket, zeroconf
own = socket.gethostbyname(socket.gethostname())
found = zeroconf.Zeroconf(interfaces=[own]).get_service_info('_ipp._tcp.local.', 'Ink._ipp._tcp.local.', 2000)
print(found and socket.inet_ntoa(found.addresses[0]), flush=True)
import os; os._exit(0)
";

fn find_each_other(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    for (network, flags) in [
        ("plain", &["--multicast"][..]),
        ("sealed", &["--multicast", "--encrypted"]),
        ("quiet", &[]),
    ] {
        h1.overlayd(&[&["network", "create", network][..], flags].concat())?.ok()?;
        h2.expect_network(network)?;
        let mut printer = h1.run(network, "ink", &["/usr/bin/python3", "-u", "-c", PRINTER])?;
        printer.job().expect_output("ready", Duration::from_secs(30))?;
        let finder = h2.run(network, "finder", &["sleep", "600"])?;
        let find = || finder.exec(&["/usr/bin/python3", "-c", FIND]);
        eventually("unicast works", Duration::from_secs(20), || finder.ping(printer.v4()))?;
        if network == "quiet" {
            ensure!(find()?.trim() == "None", "multicast leaves a host that was not asked to");
            continue;
        }
        eventually("the printer is found", Duration::from_secs(20), || {
            let found = find()?;
            ensure!(found.trim() == printer.v4(), "{found}");
            Ok(())
        })?;
        h2.overlayd(&["network", "inspect", network])?.prints(&["multicast"])?;
    }
    Ok(())
}

/// All routers of a network have the gateway's addresses, and their requests name them as the sender.
fn own_gateway(lab: &Lab) -> Result<()> {
    lab.hosts().iter().try_for_each(|host| host.configure("wireguard", Some("userspace")))?;
    lab.form_cluster()?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    let subnets = ["--subnet", "10.77.0.0/24", "--subnet", "fd77::/64"];
    h1.overlayd(&[&["network", "create", "app", "--encrypted"][..], &subnets].concat())?.ok()?;
    h2.expect_network("app")?;
    let near = h1.run("app", "near", &["sleep", "600"])?;
    let far = h2.run("app", "far", &["sleep", "600"])?;
    eventually("unicast works", Duration::from_secs(20), || near.ping(far.v4()))?;
    let router = routers(&lab.hosts()[..1]).pop().context("h1 has no router")?;
    let far_namespace = Namespace::of_process(far.pid());

    // The second address stands for an endpoint that host 1 does not know of.
    for (gateway, unknown) in [("fd77::1", "fd77::250"), ("10.77.0.1", "10.77.0.250")] {
        let gateway_mac = || {
            let entry = far_namespace.ip(&["neigh", "show", gateway])?;
            let mac = entry.split_whitespace().skip_while(|word| *word != "lladdr").nth(1);
            mac.map(str::to_owned).with_context(|| format!("{gateway} has no MAC: {entry}"))
        };
        far.ping(gateway)?;
        let before = gateway_mac()?;
        // The agent would remove the address.
        let unanswered = h2.with_agent_paused(|| {
            far_namespace.ip(&["addr", "add", unknown, "dev", "eth0", "nodad"])?;
            // Linux keeps a neighbour's MAC for a second, so one request is not enough.
            router.exec(&["sh", "-c", &format!("! ping -c 3 -W 1 -I {gateway} {unknown}")])
        })?;
        ensure!(unanswered.contains("3 packets transmitted"), "{unanswered}");
        let after = gateway_mac()?;
        ensure!(after == before, "the MAC of {gateway} has changed from {before} to {after}");
    }
    Ok(())
}
