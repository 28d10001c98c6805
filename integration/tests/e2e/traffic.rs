//! Traffic between sandboxes and to the outside, and isolation between networks.

use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Job, Lab, Sandbox, Scenario, eventually};

use crate::names::SERVER;

pub(crate) fn scenarios() -> Vec<Scenario> {
    let scenarios = [
        Scenario::new(
            "traffic::any_two_hosts_talk_both_ways_in_both_families",
            3,
            any_two_hosts_talk,
        ),
        Scenario::new(
            "traffic::two_networks_do_not_reach_each_other",
            2,
            two_networks_do_not_reach_each_other,
        ),
        Scenario::new(
            "traffic::the_outside_sees_the_host_and_an_internal_network_no_outside",
            2,
            the_way_out,
        ),
        Scenario::new("traffic::one_family_alone_works", 2, one_family_alone_works),
        Scenario::new(
            "traffic::full_frames_pass_and_the_mtu_fits_the_underlay",
            2,
            full_frames_pass,
        ),
    ];
    scenarios.into_iter().flat_map(Scenario::on_both_paths_if_full).collect()
}

fn any_two_hosts_talk(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let boxes = one_on_each_host(lab, "app")?;
    for (from, client) in boxes.iter().enumerate() {
        for (to, server) in boxes.iter().enumerate().filter(|(to, _)| *to != from) {
            let name = format!("s{}", to + 1);
            eventually(&format!("s{} and {name} talk", from + 1), Duration::from_secs(15), || {
                for target in [server.v4(), server.v6(), &name] {
                    client.ping(target)?;
                }
                for host in [server.v4().to_owned(), format!("[{}]", server.v6()), name.clone()] {
                    let page = client.curl(&format!("http://{host}/"))?;
                    ensure!(page == format!("hello from h{}\n", to + 1), "{page}");
                }
                Ok(())
            })?;
        }
    }
    // The servers have seen their real clients, not a gateway or a host.
    for (at, server) in boxes.into_iter().enumerate() {
        let log = server.into_job().stderr();
        ensure!(log.contains("GET / HTTP"), "s{} logs nothing: {log}", at + 1);
        let foreign = log
            .lines()
            .filter(|line| line.contains("GET /"))
            .find(|line| !line.starts_with("::ffff:10.128.") && !line.starts_with("fd"));
        ensure!(foreign.is_none(), "s{} was asked by {foreign:?}", at + 1);
    }
    Ok(())
}

fn two_networks_do_not_reach_each_other(lab: &Lab) -> Result<()> {
    // Without an upstream, the lookup of an unknown name would wait for its timeouts.
    let _upstream = lab.name_server("www.example", lab.outside().parse()?)?;
    lab.form_cluster()?;
    let app = one_on_each_host(lab, "app")?;
    let other = one_on_each_host(lab, "other")?;
    // Control: each network works internally, so later failures are due to isolation.
    for pair in [&app, &other] {
        eventually("the network works", Duration::from_secs(15), || {
            pair[0].ping(pair[1].v4())?;
            pair[0].ping(pair[1].v6())
        })?;
    }
    for client in &app {
        let others = other.iter().flat_map(|server| [server.v4(), server.v6()]);
        let is_silent = |address: &str| {
            let answered = client.exec(&["ping", "-n", "-c", "1", "-W", "1", address]);
            ensure!(answered.is_err(), "{address} of another network answers: {answered:?}");
            let url = if address.contains(':') {
                format!("http://[{address}]/")
            } else {
                format!("http://{address}/")
            };
            let page = client.exec(&["curl", "-sS", "-m", "1", &url]);
            ensure!(page.is_err(), "{address} of another network serves: {page:?}");
            Ok(())
        };
        thread::scope(|scope| {
            let tries: Vec<_> = others.map(|at| scope.spawn(move || is_silent(at))).collect();
            tries.into_iter().try_for_each(|tried| tried.join().expect("no panic"))
        })?;
        // Both networks have an s1 and an s2: each sees its own.
        let seen = client.resolve("s2", 4)?;
        ensure!(seen == [app[1].v4()], "s2 is {seen:?}");
        ensure!(client.resolve("s2.other", 4).is_err(), "a name of another network resolves");
    }
    Ok(())
}

fn the_way_out(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    let mut command = lab.fabric().command("python3");
    command.args(["-u", "-m", "http.server", "80"]).current_dir(h1.home());
    let outside = Job::start(command, &h1.jobs())?;
    h1.overlayd(&["network", "create", "app"])?.ok()?;
    h1.overlayd(&["network", "create", "inner", "--internal"])?.ok()?;
    let url = format!("http://{}/", lab.outside());

    let open = h1.run("app", "open", &["sleep", "600"])?;
    eventually("the outside answers", Duration::from_secs(10), || open.curl(&url))?;
    let log = outside.stderr();
    ensure!(
        log.lines().any(|line| line.starts_with(&h1.address())),
        "the outside sees someone else than {}: {log}",
        h1.address()
    );

    // The host reaches the sandbox, and the sandbox its gateway and its host.
    h1.exec(&["ping", "-n", "-c", "2", "-i", "0.2", "-W", "1", open.v4()])?;
    let detail = h1.json(&["network", "inspect", "app"])?;
    for gateway in detail["gateways"].as_array().into_iter().flatten().filter_map(|ip| ip.as_str())
    {
        open.ping(gateway)?;
    }
    open.ping("host.overlayd.internal")?;

    let (inner1, inner2) =
        (h1.run("inner", "i1", &["sleep", "600"])?, h2.run("inner", "i2", &["sleep", "600"])?);
    eventually("the internal network works", Duration::from_secs(10), || inner1.ping(inner2.v4()))?;
    let before = outside.stderr().lines().count();
    ensure!(inner1.curl(&url).is_err(), "an internal network has a way out");
    ensure!(outside.stderr().lines().count() == before, "an internal network reached the outside");
    Ok(())
}

fn one_family_alone_works(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    for (network, flag, six) in [("only4", "--ipv6=false", false), ("only6", "--ipv4=false", true)]
    {
        lab.host(1).overlayd(&["network", "create", network, flag])?.ok()?;
        let boxes = attach_to_each(lab, network)?;
        let (own, none) =
            if six { (boxes[1].v6(), boxes[1].v4()) } else { (boxes[1].v4(), boxes[1].v6()) };
        ensure!(!own.is_empty() && none.is_empty(), "{network}: {:?}", boxes[1]);
        eventually(&format!("{network} works"), Duration::from_secs(10), || {
            boxes[0].ping(own)?;
            boxes[0].ping("s2")
        })?;
        // A known name without records of that family returns NODATA, and is not forwarded
        // upstream.
        ensure!(
            boxes[0].resolve("s2", if six { 4 } else { 6 }).is_err(),
            "s2 has an address of a family that {network} has not"
        );
    }
    Ok(())
}

fn full_frames_pass(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let boxes = one_on_each_host(lab, "app")?;
    let mtu =
        lab.host(1).json(&["network", "inspect", "app"])?["mtu"].as_u64().context("no MTU")?;
    ensure!(mtu == 1450, "1500 bytes less 50 of VXLAN over IPv4 are not {mtu}");
    // An ICMP echo has 8 bytes of header after 20 of IPv4, or 40 of IPv6.
    for (target, header) in [(boxes[1].v4(), 28), (boxes[1].v6(), 48)] {
        let payload = (mtu - header).to_string();
        eventually(&format!("a full frame reaches {target}"), Duration::from_secs(10), || {
            boxes[0].exec(&["ping", "-n", "-c", "1", "-W", "1", "-M", "do", "-s", &payload, target])
        })?;
    }
    Ok(())
}

/// Creates `network` on host 1 and runs a web server `s<n>` on it on each host, in both families.
pub(crate) fn one_on_each_host(lab: &Lab, network: &str) -> Result<Vec<Sandbox>> {
    lab.host(1).overlayd(&["network", "create", network])?.ok()?;
    attach_to_each(lab, network)
}

pub(crate) fn attach_to_each(lab: &Lab, network: &str) -> Result<Vec<Sandbox>> {
    let mut boxes = Vec::new();
    for (index, host) in lab.hosts().iter().enumerate() {
        host.expect_network(network)?;
        boxes.push(host.run(network, &format!("s{}", index + 1), SERVER)?);
    }
    Ok(boxes)
}
