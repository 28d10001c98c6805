//! DNS in sandboxes.

use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Result, ensure};
use integration::{Host, Lab, Sandbox, Scenario, eventually, eventually_equals};

pub(crate) use self::dig::dig;
use self::dig::{IDLE, SOON, expect_addresses, records};
use crate::traffic::one_on_each_host;

mod dig;
mod families;
mod precedence;

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new(
            "names::a_name_made_on_one_host_is_known_on_the_others",
            3,
            known_on_the_others,
        ),
        Scenario::new("names::a_deleted_endpoint_withdraws_its_names", 2, deletion_withdraws),
        Scenario::new("names::what_is_not_ours_goes_to_the_upstream", 2, the_rest_is_forwarded),
        Scenario::new(
            "names::a_sandbox_has_its_own_resolver_and_hostname",
            1,
            own_resolver_and_hostname,
        ),
        Scenario::new("names::a_services_ports_have_names", 2, ports_have_names),
        Scenario::new(
            "names::aliases_and_links_have_their_precedence",
            2,
            precedence::aliases_and_links,
        ),
        Scenario::new(
            "names::ipv4_only_dns_follows_the_file_and_the_commands",
            1,
            families::ipv4_only_dns,
        ),
    ]
}

fn known_on_the_others(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let boxes = one_on_each_host(lab, "app")?;
    let web = lab.host(3).run_with("app", "web", &["--alias", "www", "--alias", "shop"], SERVER)?;
    for (index, client) in boxes.iter().enumerate() {
        for name in ["web", "www", "shop", "web.app", "WEB"] {
            eventually(
                &format!("{name} is known on host {}", index + 1),
                Duration::from_secs(5),
                || {
                    let (four, six) = (client.resolve(name, 4)?, client.resolve(name, 6)?);
                    ensure!(four == [web.v4()] && six == [web.v6()], "{four:?} {six:?}");
                    Ok(())
                },
            )?;
        }
        let page = eventually("the page is served", Duration::from_secs(10), || {
            client.curl("http://shop/")
        })?;
        ensure!(page == "hello from h3\n", "{page}");
        // Reverse lookups.
        for address in [web.v4(), web.v6()] {
            let found = client.exec(&["getent", "hosts", address])?;
            ensure!(found.contains("web"), "{address} is {found}");
        }
    }
    Ok(())
}

fn deletion_withdraws(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let boxes = one_on_each_host(lab, "app")?;
    let _dns = lab.name_server("www.example", Ipv4Addr::LOCALHOST)?;
    let gone = lab.host(2).run_with("app", "gone", &["--alias", "lost"], &["sleep", "600"])?;
    eventually("the name is known", Duration::from_secs(5), || boxes[0].resolve("lost", 4))?;
    let address = gone.v4().to_owned();
    drop(gone);
    for name in ["gone", "lost"] {
        eventually(&format!("{name} is withdrawn"), Duration::from_secs(10), || {
            ensure!(boxes[0].resolve(name, 4).is_err(), "it still resolves");
            Ok(())
        })?;
    }
    // Other names still resolve, and the deleted endpoint's address is unreachable.
    boxes[0].ping("s2")?;
    ensure!(
        boxes[0].exec(&["ping", "-n", "-c", "1", "-W", "1", &address]).is_err(),
        "{address} still answers"
    );
    Ok(())
}

fn the_rest_is_forwarded(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let upstream = lab.name_server("www.example", Ipv4Addr::new(198, 51, 100, 7))?;
    let boxes = one_on_each_host(lab, "app")?;
    let found = eventually("the upstream's name is known", Duration::from_secs(5), || {
        boxes[0].resolve("www.example", 4)
    })?;
    ensure!(found == ["198.51.100.7"], "{found:?}");
    let asked = upstream.asked();
    ensure!(asked > 0, "nobody asked the upstream");
    // Cluster names are never forwarded upstream. `/etc/hosts` would answer for the short name.
    boxes[0].resolve("s1.app", 4)?;
    ensure!(upstream.asked() == asked, "a name of ours was asked of the upstream");

    let (h1, h2) = (lab.host(1), lab.host(2));
    let another = h2.name_server("www.example", Ipv4Addr::new(198, 51, 100, 8))?;
    let own = h1.run_with("app", "own", &["--dns", &h2.address()], &["sleep", "600"])?;
    ensure!(own.resolve("www.example", 4)? == ["198.51.100.8"], "it has its own name server");
    h1.kill_agent()?;
    h1.start_agent(&[])?;
    ensure!(boxes[0].resolve("www.example", 4)? == ["198.51.100.7"], "the others have the host's");
    ensure!(own.resolve("www.example", 4)? == ["198.51.100.8"], "also once the agent is back");
    ensure!(own.resolve("s2", 4)?.len() == 1 && another.asked() > 0, "ours come first");
    drop(own);
    let with_servers = |count: usize| {
        let servers = ["--dns", lab.router()].repeat(count);
        h1.overlayd(&[&["run", "--network", "app"], &servers[..], &["--", "true"]].concat())
    };
    with_servers(8)?.ok()?;
    with_servers(9)?.explains(125, &["at most 8 DNS servers"])?;

    lab.host(1).overlayd(&["network", "create", "inner", "--internal"])?.ok()?;
    let inner = lab.host(1).run("inner", "i1", &["sleep", "600"])?;
    eventually("its own name is known", Duration::from_secs(5), || inner.resolve("i1.inner", 4))?;
    let asked = upstream.asked();
    ensure!(inner.resolve("www.example", 4).is_err(), "an internal network forwards");
    ensure!(upstream.asked() == asked, "a question left an internal network");
    Ok(())
}

fn own_resolver_and_hostname(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let host = lab.host(1);
    host.overlayd(&["network", "create", "app"])?.ok()?;
    let run = |words: &[&str]| {
        host.overlayd(&[&["run", "--network", "app", "--name", "web", "--"], words].concat())?.ok()
    };
    let before = std::fs::read_to_string("/etc/resolv.conf")?;
    let resolv = run(&["cat", "/etc/resolv.conf"])?;
    ensure!(resolv.contains("nameserver 127.0.0.11") && resolv.contains("ndots:0"), "{resolv}");
    ensure!(run(&["uname", "-n"])?.trim() == "web", "the hostname is not the endpoint's name");
    let own = run(&["hostname", "-i"])?;
    ensure!(own.trim().parse::<Ipv4Addr>().is_ok(), "the hostname resolves to {own}");
    ensure!(
        std::fs::read_to_string("/etc/resolv.conf")? == before,
        "the machine's resolv.conf has changed"
    );
    Ok(())
}

fn ports_have_names(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    h1.apply(PORTS)?;
    let _dns = lab.name_server("www.example", Ipv4Addr::LOCALHOST)?;
    let client = h1.run("shop_front", "client", &["sleep", "600"])?;
    let one = h1.run_with("shop_front", "r1", &["--service", "shop_rr"], &["sleep", "600"])?;
    h2.expect_network("shop_front")?;
    let two = h2.run_with("shop_front", "r2", &["--service", "shop_rr"], &["sleep", "600"])?;
    let _weightless = h1.run_with("shop_front", "r3", &["--service", "shop_rr"], IDLE)?;

    let vip =
        eventually("the service is known", Duration::from_secs(10), || client.resolve("web", 4))?;
    for name in ["_8080._tcp.web", "_8080._tcp.shop_web", "_8080._TCP.web.shop_front"] {
        let answer = dig(&client, &[name, "SRV"])?;
        for expected in ["status: NOERROR", "0 0 8080 web.shop_front.", &vip[0]] {
            ensure!(answer.contains(expected), "no {expected:?} for {name}: {answer}");
        }
    }
    for name in ["_http._tcp.web", "_80._tcp.web"] {
        let found = records(&client, &[name, "SRV"])?;
        ensure!(found == ["0 0 80 web.shop_front."], "{name}: {found:?}");
    }
    eventually("each backend is a target with its share", Duration::from_secs(10), || {
        let answer = dig(&client, &["_53._udp.rr", "SRV"])?;
        for expected in ["0 3 53 r1.shop_front.", "0 3 53 r2.shop_front.", two.v4(), two.v6()] {
            ensure!(answer.contains(expected), "no {expected:?}: {answer}");
        }
        Ok(())
    })?;
    // Send SRV queries as a `mongodb+srv://` client does. The sandbox's and the host's DNS servers
    // return the same records, without duplicates.
    for (name, port) in [("_mongodb._tcp", 27_017), ("_domain._udp", 53), ("_53._udp", 53)] {
        let query = ["dig", "+short", "SRV", &format!("{name}.rr.shop_front.overlay.internal")];
        let expected = ["r1", "r2"].map(|n| format!("0 3 {port} {n}.shop_front.overlay.internal."));
        eventually(&format!("{name} is under the domain"), Duration::from_secs(10), || {
            for answer in [client.exec(&query)?, h1.exec(&[&query[..], &["@127.0.0.79"]].concat())?]
            {
                let mut records: Vec<_> = answer.lines().collect();
                records.sort_unstable();
                ensure!(records == expected, "{answer}");
            }
            Ok(())
        })?;
    }
    for (name, kind, status) in [
        ("_8081._tcp.web", "SRV", "NXDOMAIN"),
        ("_8080._udp.web", "SRV", "NXDOMAIN"),
        ("_53._udp.r1", "SRV", "NXDOMAIN"),
        ("_8080._tcp.web", "A", "NOERROR"),
    ] {
        let answer = dig(&client, &[name, kind])?;
        let expected = format!("status: {status}");
        ensure!(answer.contains(&expected) && answer.contains("ANSWER: 0"), "{name}: {answer}");
    }
    round_robin(h1, &client, [&one, &two])
}

/// `backends` are `r1` and `r2` of the service `rr`. Its third backend has the weight 0.
fn round_robin(host: &Host, client: &Sandbox, backends: [&Sandbox; 2]) -> Result<()> {
    let [one, two] = backends;
    let both = [one.v4(), two.v4()];
    expect_addresses(client, "rr", &both)?;
    for (backend, sibling) in [(one, two), (two, one)] {
        expect_addresses(backend, "rr", &both)?;
        // Answers rotate with the random ID of their query.
        let found = records(backend, &["rr"; 16])?;
        ensure!(found == [backend.v4(), sibling.v4()].repeat(16), "{found:?}");
    }

    let check = "    healthcheck: {test: [CMD, echo, 'http://rr/'], interval: 500ms}\n    deploy:";
    host.apply(&PORTS.replace("    deploy:", check))?;
    // The sibling is still eligible under the name that the check does not use.
    eventually_equals(
        "only the checked name omits the sibling",
        SOON,
        [one.v4(), one.v4(), two.v4()],
        || records(one, &["rr", "shop_rr"]),
    )?;

    host.overlayd(&["service", "drain", "shop_rr", "r2"])?.ok()?;
    expect_addresses(client, "rr", &[one.v4()])
}

/// Two services with ports: one with a VIP, and one with DNS round robin.
const PORTS: &str = "\
name: shop
services:
  web:
    networks: [front]
    expose: [8080]
    ports: [{target: 80, published: 8000, name: http}]
  rr:
    networks: [front]
    expose: ['53/udp']
    deploy: {endpoint_mode: dnsrr}
    x-overlayd: {weight: {r1: 3, r2: 3, r3: 0}, port_names: {mongodb: 27017, domain: 53/udp}}
networks:
  front: {enable_ipv6: true}
";

/// A dual-stack web server whose page names its host.
pub(crate) const SERVER: &[&str] = &["python3", "-u", "-m", "http.server", "80", "--bind", "::"];
