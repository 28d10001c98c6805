//! Routes through an endpoint, such as a VPN gateway.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use integration::{Engine, Feature, Lab, Scenario, eventually, eventually_equals};

use crate::names::SERVER;
use crate::physical::in_sync;

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new("routes::a_network_reaches_a_subnet_behind_an_endpoint", 3, by_an_endpoint)
            .full_tier(),
        Scenario::new("routes::a_network_leaves_by_one_host", 3, egress).full_tier(),
        Scenario::new("routes::containers_on_several_networks_have_them_too", 1, containers)
            .full_tier()
            .needs(&[Feature::OVERLAY, &[Feature::Docker]].concat()),
    ]
}

fn by_an_endpoint(lab: &Lab) -> Result<()> {
    let [h1, h2, h3] = [1, 2, 3].map(|number| lab.host(number));
    lab.form_cluster()?;
    let app = "network create app --route 198.18.0.0/24=vpn --route fd18::/64=vpn";
    h1.overlayd(&app.split(' ').collect::<Vec<_>>())?.ok()?;
    h1.overlayd(&["network", "create", "front"])?.ok()?;
    let reaches = |client: &integration::Sandbox, target: &str| {
        eventually(&format!("it reaches {target}"), SOON, || client.ping(target))
    };
    let shown = h1.overlayd(&["network", "inspect", "app"])?.ok()?;
    ensure!(shown.matches("198.18.0.0/24 via vpn").count() == 1, "{shown}");
    let vpn = h2.run("app", "vpn", SERVER)?;
    for far in ["198.18.0.1/32", "fd18::1/128"] {
        vpn.exec(&["ip", "addr", "add", far, "dev", "lo"])?;
    }
    let near = h2.run("app", "near", &["sleep", "600"])?;
    let far = h3.run("app", "far", &["sleep", "600"])?;
    // This client's default route is on the other network.
    let both = h1.run_with("front", "both", &["--network", "app"], &["sleep", "600"])?;
    for client in [&near, &far, &both] {
        reaches(client, "198.18.0.1")?;
        reaches(client, "fd18::1")?;
        reaches(client, lab.outside())?;
    }

    // Published ports and routes do not interfere with each other.
    let web = h2.run_with("app", "web", &["-p", "8080:80"], SERVER)?;
    let tcp = |client: &integration::Sandbox| client.curl("http://198.18.0.1/");
    for client in [&near, &far, &both] {
        eventually("it speaks TCP", SOON, || tcp(client))?;
    }
    let url = format!("http://{}:8080/", h2.address());
    eventually_equals("the port answers", SOON, "hello from h2\n", || {
        lab.fabric().exec(&["curl", "-sSf", "-m", "5", &url])
    })?;
    drop(web);

    // Without the gateway endpoint, traffic must not leak to the default route, where the same
    // addresses may exist.
    lab.fabric().ip(&["addr", "add", "198.18.0.1/32", "dev", "outside"])?;
    drop(vpn);
    let other = h3.run("front", "other", &["sleep", "600"])?;
    reaches(&other, "198.18.0.1")?;
    eventually("there is no way", SOON, || {
        ensure!(far.ping("198.18.0.1").is_err() && near.ping("198.18.0.1").is_err());
        Ok(())
    })?;

    // An endpoint with the same name on another host restores the route.
    let vpn = h1.run("app", "vpn", &["sleep", "600"])?;
    vpn.exec(&["ip", "addr", "add", "198.18.0.1/32", "dev", "lo"])?;
    reaches(&far, "198.18.0.1")?;
    for (words, why) in [
        ("network create x --route 0.0.0.0/0=vpn", "cannot route"),
        (
            "network create x --subnet 10.9.0.0/24 --route 10.9.0.0/16=vpn",
            "overlaps the network's own subnet",
        ),
        ("network create x --route 192.0.2.0/24=vpn", "has an address in that range"),
        ("network create x --route 10.128.0.0/9=vpn", "overlaps"),
        ("policy isolate app", "routes through endpoints"),
    ] {
        h1.overlayd(&words.split(' ').collect::<Vec<_>>())?.explains(1, &[why])?;
    }
    Ok(())
}

/// Routes work whichever of a container's networks has the default route.
fn containers(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    let one = Engine::start(host)?;
    lab.form_cluster()?;
    host.overlayd(&["network", "create", "far", "--route", "198.18.0.0/24=vpn"])?.ok()?;
    host.overlayd(&["network", "create", "app", "--subnet", "10.9.0.0/30"])?.ok()?;
    one.has_network("far")?;
    one.has_network("app")?;
    let vpn = host.run("far", "vpn", SERVER)?;
    vpn.exec(&["ip", "addr", "add", "198.18.0.1/32", "dev", "lo"])?;
    one.docker(&["run", "-d", "--name", "client", "--network", "far", "image", "sleep", "600"])?;
    let reaches = || {
        eventually("the container reaches what the endpoint leads to", SOON, || {
            let url = "http://198.18.0.1/";
            one.docker(&["exec", "client", "curl", "-sSf", "--max-time", "3", url])
        })
    };
    reaches()?;
    one.docker(&["network", "connect", "app", "client"])?;
    reaches()?;
    // The network has only one address, which a restarted container must get back immediately.
    for _ in 0..2 {
        one.docker(&["restart", "-t", "0", "client"])?;
        reaches()?;
    }
    Ok(())
}

fn egress(lab: &Lab) -> Result<()> {
    let [h1, h2, h3] = [1, 2, 3].map(|number| lab.host(number));
    lab.form_cluster()?;
    h1.overlayd(&["network", "create", "app", "--egress", "h2"])?.ok()?;
    let web = h3.run_with("app", "web", &["-p", "8080:80"], SERVER)?;
    let near = h2.run("app", "near", &["sleep", "600"])?;
    let far = h1.run("app", "far", &["sleep", "600"])?;
    // The external network accepts only host 2.
    for (family, own, outside) in
        [("ip", h2.address(), lab.outside()), ("ip6", h2.address_v6(), lab.outside_v6())]
    {
        let table = format!("outside-{family}");
        let only = format!(
            "add table inet {table}; add chain inet {table} in {{ type filter hook input priority 0; }}; \
             add rule inet {table} in {family} daddr {outside} {family} saddr != {own} drop"
        );
        lab.fabric().exec(&["nft", &only])?;
        for client in [&near, &far, &web] {
            eventually("the outside answers", SOON, || client.ping(outside))?;
        }
    }
    ensure!(
        h1.exec(&["ping", "-c1", "-W1", lab.outside()]).is_err(),
        "as itself host 1 is refused"
    );
    // Replies on a published port leave through the ingress host.
    let url = format!("http://{}:8080/", h3.address());
    eventually_equals("the port answers", SOON, "hello from h3\n", || {
        lab.fabric().exec(&["curl", "-sSf", "-m", "5", &url])
    })?;
    far.curl("http://web/")?;

    // While the egress host is down, traffic does not leave through another host.
    lab.cut(&[2], &[1, 3])?;
    ensure!(far.ping(lab.outside()).is_err());
    lab.heal()?;
    eventually("it leaves again", SOON, || far.ping(lab.outside()))?;
    // With two egress hosts, traffic fails over to the second and later fails back.
    h1.overlayd(&["network", "create", "two", "--egress", "h2,h3"])?.ok()?;
    let other = h1.run("two", "other", &["sleep", "600"])?;
    eventually("it leaves by the first", SOON, || other.ping(lab.outside()))?;
    for table in ["outside-ip", "outside-ip6"] {
        lab.fabric().exec(&["nft", "delete", "table", "inet", table])?;
    }
    let only = format!(
        "add table inet second; add chain inet second in {{ type filter hook input priority 0; }}; \
         add rule inet second in ip daddr {} ip saddr != {} drop",
        lab.outside(),
        h3.address()
    );
    lab.fabric().exec(&["nft", &only])?;
    ensure!(other.ping(lab.outside()).is_err(), "it left by another than the first");
    // Cut only the client's host off from the first egress host. The second egress host can still
    // reach the first, but must not forward to it, because replies could not reach the client.
    lab.cut(&[2], &[1])?;
    eventually("it leaves by the second", SOON, || other.ping(lab.outside()))?;
    lab.cut(&[2], &[1, 3])?;
    eventually("it still does", SOON, || other.ping(lab.outside()))?;
    // A restarted agent still avoids the unreachable host.
    h1.kill_agent()?;
    h1.start_agent(&[])?;
    let begun = Instant::now();
    while begun.elapsed() < Duration::from_secs(4) {
        other.ping(lab.outside())?;
    }
    in_sync(h1)?;
    h1.expect_problem_text("network two uses a fallback egress host", 2 * SOON)?;
    lab.heal()?;
    eventually("it is back with the first", 2 * SOON, || {
        ensure!(other.ping(lab.outside()).is_err());
        Ok(())
    })?;

    h3.overlayd(&["network", "create", "mine", "--egress", "h1"])?.explains(1, &["only itself"])?;
    h1.overlayd(&["network", "create", "x", "--egress", "h9"])?.explains(1, &["h9"])
}

const SOON: Duration = Duration::from_secs(15);
