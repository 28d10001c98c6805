//! What each kind of entry allows, and which lists apply to a container.

use anyhow::{Context, Result, ensure};
use integration::{Lab, Sandbox, eventually};

use super::site::{SOON, Site, echoes_udp, fetch, idle, is_nxdomain, reaches};

const RECORDS: &str = "
    www.test CNAME hop.secret.test
    hop.secret.test CNAME end.secret.test
    end.secret.test A 203.0.113.3
    alias.secret.test CNAME api.test
    secretcdn.test A 203.0.113.4
    cdn.test A 203.0.113.4
    a.b.cdn.test A 203.0.113.5
    direct.cdn.test A 203.0.113.6
    tcp.cdn.test A 203.0.113.7
    mail.cdn.test MX 1 other.test
    udp.test A 203.0.113.8
    udp.test AAAA 2001:db8:2::8";

pub(super) fn names_and_ranges(lab: &Lab) -> Result<()> {
    let (site, host) = (Site::start(lab, RECORDS)?, lab.host(1));
    site.overlayd("network create app")?;
    let names = "api.test:80 www.test:80 *.cdn.test udp.test:8000/udp";
    let ranges = "198.19.1.0/24:443 198.19.1.0/25:440-450 [2001:db8:2::100/120]:443 \
                  198.19.2.1:8000/udp [2001:db8:2::201]:8000/udp 198.19.3.1";
    site.allow("role=job", &format!("{names} {ranges} {}:53/udp", lab.outside()))?;
    let first = idle(host, "app", "first", &["--label", "role=job"])?;
    let second = idle(host, "app", "second", &["--label", "role=job"])?;
    let free = idle(host, "app", "free", &[])?;

    let check = |client| {
        check_names(&site, client)?;
        check_ranges(&site, client)?;
        check_queries(&site, client)?;
        fetch(&free, "other.test api.test:443 [2001:db8:2::2]")
    };
    check(&first)?;
    site.settle()?;
    host.kill_agent()?;
    check(&second).context("without the agent").map(drop)
}

fn check_names(site: &Site, client: &Sandbox) -> Result<()> {
    // Only the client's own lookup admits an address, although the other client has the same list.
    site.denies(client, &["203.0.113.1:80", "[2001:db8:2::1]:80", "203.0.113.3:80"])?;
    fetch(client, "-4 API.Test www.test a.b.cdn.test a.b.cdn.test:8000 203.0.113.1")?;
    fetch(client, "-6 api.test")?;
    // Netty would ask for a CNAME's target next, which is not listed.
    let answer = client.exec(&["dig", "+short", "www.test"])?;
    ensure!(answer == "203.0.113.3\n", "{answer}");
    client.exec(&["dig", "+tcp", "tcp.cdn.test", "udp.test", "udp.test", "AAAA"])?;
    fetch(client, "203.0.113.7")?;
    echoes_udp(client, "203.0.113.8:8000")?;
    echoes_udp(client, "[2001:db8:2::8]:8000")?;
    site.denies(client, &["203.0.113.1:443", "[2001:db8:2::1]:443", "203.0.113.8:8000"])?;
    site.denies_udp(client, &["203.0.113.1:80", "203.0.113.8:443", "[2001:db8:2::8]:443"])
}

fn check_ranges(site: &Site, client: &Sandbox) -> Result<()> {
    fetch(client, "198.19.1.1:443 198.19.1.200:443 [2001:db8:2::1ff]:443 198.19.3.1:8000")?;
    client.exec(&["ping", "-n", "-c", "1", "-W", "30", "198.19.3.1"])?;
    echoes_udp(client, "198.19.2.1:8000")?;
    echoes_udp(client, "[2001:db8:2::201]:8000")?;
    site.denies(client, &["198.19.1.1:80", "198.19.2.1:8000", "[2001:db8:2::200]:443"])?;
    site.denies_udp(client, &["198.19.1.1:443", "198.19.2.1:80", "[2001:db8:2::201]:80"])?;
    let ping = client.exec(&["ping", "-n", "-c", "1", "-W", "0.2", "198.19.1.1"]);
    ensure!(ping.is_err(), "an entry with a port allows ICMP");
    Ok(())
}

fn check_queries(site: &Site, client: &Sandbox) -> Result<()> {
    is_nxdomain(
        client,
        r"cdn.test secretcdn.test secret\.cdn.test secret.api.test end.secret.test alias.secret.test
          other.test a.secret.test TXT b.secret.test +tcp secret secret.in-addr.arpa PTR",
    )?;
    client.resolve("free", 4)?;
    // The extended error tells an unlisted name from a listed one that does not exist.
    for (name, is_blocked) in [("other.test", true), ("missing.cdn.test", false)] {
        let answer = client.exec(&["dig", name])?;
        ensure!(answer.contains("status: NXDOMAIN"), "{answer}");
        ensure!(answer.contains("EDE: 15 (Blocked)") == is_blocked, "{answer}");
    }

    let ask = |server: &str, timeout, name| {
        client.exec(&["dig", "+short", "+tries=1", timeout, &format!("@{server}"), name])
    };
    ensure!(ask(site.lab.router(), "+time=1", "c.secret.test").is_err(), "the upstream responds");
    // The answer of a listed resolver admits nothing, and neither does an additional record.
    let answer = ask(site.lab.outside(), "+time=30", "direct.cdn.test")?;
    ensure!(answer == "203.0.113.6\n", "{answer}");
    let answer = client.exec(&["dig", "mail.cdn.test", "MX"])?;
    ensure!(answer.contains("203.0.113.2"), "{answer}");
    site.denies(client, &["203.0.113.6:80", "203.0.113.2:80"])?;
    site.no_query_leaked()
}

pub(super) fn large_answers(lab: &Lab) -> Result<()> {
    let pool = |name: &str, subnet: u8, count: u8| -> String {
        (1..=count).map(|n| format!("{name} A 198.19.{subnet}.{n}\n")).collect()
    };
    let records = pool("fits.test", 1, 12) + &pool("huge.test", 2, 20);
    let (site, host) = (Site::start(lab, &records)?, lab.host(1));
    site.overlayd("network create app")?;
    // With 256 ports each, 16 addresses fill the table.
    let wide = site.allow("client", "*.test:8000-8255")?;
    let client = idle(host, "app", "client", &[])?;
    let check = |name: &str, count: usize, is_full: bool| {
        let addresses = client.resolve(name, 4)?;
        ensure!(addresses.len() == count, "{name}: {addresses:?}");
        fetch(&client, &(addresses.join(":8000 ") + ":8000"))?;
        host.expect_problem("allow_to_table_full", is_full)
    };
    check("fits.test", 12, false)?;
    check("huge.test", 16, true)?;
    site.allow("client", "*.test:8000")?;
    site.overlayd(&format!("policy rm {wide}"))?;
    host.expect_problem("allow_to_table_full", false)?;
    check("huge.test", 20, false)
}

/// The client makes the lookups of `mongodb+srv://`, once before the recording and once after it.
pub(super) fn learned_lookups(lab: &Lab) -> Result<()> {
    let records = "_mongodb._tcp.db.test SRV 0 0 8000 api.test
        db.test TXT replicaSet=main
        db.test A 203.0.113.3";
    let (site, host) = (Site::start(lab, records)?, lab.host(1));
    site.overlayd("network create app")?;
    let client = idle(host, "app", "client", &[])?;
    let discover = || {
        let answer =
            client.exec(&["dig", "+short", "_mongodb._tcp.db.test", "SRV", "db.test", "TXT"])?;
        ensure!(answer == "0 0 8000 api.test.\n\"replicaSet=main\"\n", "{answer}");
        Ok(())
    };
    eventually("the client finds its server", SOON, discover)?;
    let script = eventually("the list is proposed", SOON, || {
        fetch(&client, "api.test:8000")?;
        let script = site.overlayd("policy learn app --for 1s")?;
        let list = "client _mongodb._tcp.db.test:9 api.test:8000 db.test:9";
        ensure!(script.ends_with(list), "{script}");
        Ok(script)
    })?;
    site.overlayd(script.trim_start_matches("overlayd "))?;
    eventually("the list applies", SOON, || is_nxdomain(&client, "other.test"))?;
    discover()?;
    fetch(&client, "api.test:8000")?;
    client.resolve("db.test", 4)?;
    site.denies(&client, &["203.0.113.3:80", "203.0.113.3:8000"])
}

const STACK: &str = "
name: shop
services:
  worker: {x-overlayd: {allow_to: ['other.test:80']}}
  vault: {x-overlayd: {allow_to: []}}
networks:
  default: {name: app, x-overlayd: {allow_to: ['api.test:80', 198.19.0.1]}}
";

pub(super) fn origins(lab: &Lab) -> Result<()> {
    let (site, host) = (Site::start(lab, "")?, lab.host(1));
    host.apply(STACK)?;
    let plain = idle(host, "app", "plain", &[])?;
    let worker = idle(host, "app", "worker1", &["--service", "shop_worker"])?;
    let vault = idle(host, "app", "vault1", &["--service", "shop_vault"])?;
    fetch(&plain, "api.test 198.19.0.1")?;
    fetch(&worker, "api.test 198.19.0.1 other.test")?;
    is_nxdomain(&plain, "other.test")?;
    is_nxdomain(&vault, "api.test")?;
    site.denies(&vault, &["198.19.0.1:80", "203.0.113.1:80", "[2001:db8:2::1]:80"])?;
    site.denies(&worker, &["198.19.0.2:80"])?;

    // The command's very first packet is already filtered. curl exits with 7 if it is refused.
    let run = "run --network app --service shop_vault -- curl -m 30 198.19.0.1";
    host.overlayd(&run.split(' ').collect::<Vec<_>>())?.fails(7)?;

    site.allow("worker", "198.19.0.2:80")?;
    reaches(&worker, "198.19.0.2 api.test other.test")?;
    site.denies(&plain, &["198.19.0.2:80"])?;
    site.allow("plain", "--none")?;
    eventually("an empty policy denies all", SOON, || site.denies(&plain, &["198.19.0.1:80"]))?;
    site.settle()
}
