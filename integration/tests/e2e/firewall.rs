//! Host firewalls that drop overlay traffic, and the rules that the agent adds to them and removes.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{
    Feature, Host, Lab, Sandbox, Scenario, eventually, eventually_empty, eventually_lacks,
};
use serde_json::Value;

use crate::firewalls::{Firewalld, Machine, dockerd};
use crate::names::SERVER;

pub(crate) fn scenarios() -> Vec<Scenario> {
    let needs = [Feature::OVERLAY, &[Feature::Firewalls]].concat();
    let scenario = |name, test: fn(&Lab) -> Result<()>| Scenario::new(name, 1, test).needs(&needs);
    vec![
        scenario("firewall::dockers_place_in_iptables_nft", |lab| dockers_place(lab, "nft"))
            .full_tier(),
        scenario("firewall::dockers_place_in_iptables_legacy", |lab| dockers_place(lab, "legacy"))
            .full_tier(),
        scenario("firewall::the_first_packet_of_a_network_passes", first_packet),
        scenario("firewall::docker_itself", docker_itself),
        scenario("firewall::firewalld_itself", firewalld_itself).full_tier(),
        scenario("firewall::ufw_itself", ufw_itself).full_tier(),
        scenario("firewall::a_chain_without_a_place_is_named_and_left", named_and_left).full_tier(),
        scenario("firewall::the_operators_own_table_is_honoured", operators_own_table),
    ]
}

/// The rules in `DOCKER-USER` come and go with the host's only network.
fn first_packet(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    host.namespace().sh(
        "iptables -P FORWARD DROP; iptables -N DOCKER-USER; iptables -I FORWARD -j DOCKER-USER",
    )?;
    lab.form_cluster()?;
    for network in ["one", "two", "three"] {
        host.overlayd(&["network", "create", network])?.ok()?;
        let ping = ["ping", "-n", "-c", "1", "-W", "10", lab.outside()];
        host.overlayd(&[&["run", "--network", network, "--"][..], &ping].concat())?.ok()?;
        host.overlayd(&["network", "rm", network])?.ok()?;
        eventually_lacks("the rules are removed", TIMEOUT, "overlayd", || {
            host.exec(&["iptables-save"])
        })?;
    }
    Ok(())
}

/// Creates Docker's chains without Docker, so that the test controls when they are rewritten.
fn dockers_place(lab: &Lab, kind: &str) -> Result<()> {
    let host = lab.host(1);
    let programs = ["iptables", "ip6tables"].map(|program| format!("{program}-{kind}"));
    let iptables = |words: &str| {
        let words: Vec<&str> = words.split(' ').collect();
        programs
            .iter()
            .try_for_each(|program| host.exec(&[&[program.as_str()], &*words].concat()).map(drop))
    };
    let ours = || -> Result<usize> {
        let count = |program: &String| -> Result<usize> {
            let text = host.exec(&[&format!("{program}-save")])?;
            Ok(text.lines().filter(|line| line.contains("--comment overlayd")).count())
        };
        Ok(count(&programs[0])? + count(&programs[1])?)
    };
    let are = |number: usize| {
        eventually(&format!("{number} rules are ours"), TIMEOUT, || {
            let found = ours()?;
            ensure!(found == number, "{found}");
            Ok(())
        })
    };
    for words in [
        "-P FORWARD DROP",
        "-N DOCKER-USER",
        "-A DOCKER-USER -j RETURN",
        "-I FORWARD -j DOCKER-USER",
    ] {
        iptables(words)?;
    }
    lab.form_cluster()?;
    ensure!(ours()? == 0, "accepts without an uplink");
    let client = shop(host)?;
    gets_out(lab, &client)?;
    is_visited(lab)?;
    are(8)?;
    nothing_drops(host)?;

    iptables("-F DOCKER-USER")?;
    are(8)?;
    gets_out(lab, &client)?;
    is_visited(lab)?;

    // Rules like ufw-docker's return traffic ahead of the accepts. The operator's drops still apply.
    let returns = [
        (&programs[0], "-s 0.0.0.0/1"),
        (&programs[0], "-s 128.0.0.0/1"),
        (&programs[1], "-i eth0"),
    ];
    let change_returns = |verb: &str| {
        returns.iter().try_for_each(|(program, matches)| {
            let line = format!("{program} -w {verb} DOCKER-USER {matches} -j RETURN");
            host.exec(&["sh", "-c", &line]).map(drop)
        })
    };
    change_returns("-I")?;
    gets_out(lab, &client)?;
    is_visited(lab)?;
    are(16)?;
    nothing_drops(host)?;
    iptables("-w -I DOCKER-USER -p tcp -j DROP")?;
    ensure!(visit(lab, &host.address()).is_err(), "the operator's drop is bypassed");
    iptables("-w -D DOCKER-USER -p tcp -j DROP")?;
    iptables("-w -A FORWARD -j REJECT")?;
    eventually("the returning rules are named", TIMEOUT, || {
        let named = drops(host)?;
        ensure!(named.iter().filter(|text| text.contains("-j RETURN")).count() == 2, "{named:?}");
        Ok(())
    })?;
    let doctor = host.overlayd(&["doctor"])?;
    ensure!(doctor.code == 1 && doctor.to_string().contains("-j RETURN"), "{doctor}");
    iptables("-w -D FORWARD -j REJECT")?;
    change_returns("-D")?;
    are(8)?;

    // With `--firewall leave`, the agent removes its rules, and reports the dropping chains with a
    // fix.
    host.stop_agent()?;
    gets_out(lab, &client)?;
    is_visited(lab)?;
    host.start_agent(&["--firewall", "leave"])?;
    are(0)?;
    let named = eventually("what drops is named", TIMEOUT, || {
        let named = drops(host)?;
        ensure!(named.len() == 2, "{named:?}");
        Ok(named)
    })?;
    ensure!(named.iter().all(|problem| problem.contains("FORWARD")), "{named:?}");
    stays_in(lab, &client)?;
    ensure!(visit(lab, &host.address()).is_err(), "visitors come though a chain drops");
    for hint in hints(host)? {
        host.exec(&["sh", "-c", &hint])?;
    }
    gets_out(lab, &client)?;
    host.overlayd(&["doctor"])?.ok()?;
    is_visited(lab)?;
    nothing_drops(host)?;

    // Published ports bypass INPUT rules, and `status` reports that.
    host.exec(&[&programs[0], "-A", "INPUT", "-p", "tcp", "--dport", "8080", "-j", "DROP"])?;
    eventually("the rule that sees nothing is named", TIMEOUT, || {
        let named = words(host, "firewall_bypassed", "message")?;
        ensure!(named.len() == 1 && named[0].contains("8080/tcp"), "{named:?}");
        Ok(())
    })?;
    is_visited(lab)?;

    // Teardown removes overlayd's rules, and keeps manually added ones.
    host.stop_agent()?;
    host.start_agent(&[])?;
    are(8)?;
    host.stop_agent()?;
    host.overlayd(&["teardown"])?.ok()?;
    ensure!(ours()? == 0, "{} accepts are left", ours()?);
    let saved = host.exec(&[&format!("{}-save", programs[0])])?;
    ensure!(saved.contains("-A DOCKER-USER -i ov-+ -j ACCEPT"), "by hand: {saved}");
    ensure!(saved.contains(":FORWARD DROP"), "{saved}");
    Ok(())
}

fn docker_itself(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    // Docker sets FORWARD to DROP only if forwarding was off when it started. A new namespace
    // inherits the machine's setting.
    host.exec(&["sysctl", "-qw", "net.ipv4.ip_forward=0"])?;
    let docker = dockerd(host)?;
    let rules = || host.exec(&["iptables-nft-save", "-t", "filter"]);
    ensure!(rules()?.contains(":FORWARD DROP"), "this docker does not drop: {}", rules()?);
    lab.form_cluster()?;
    let client = client(host)?;
    eventually("docker's own place has our rules", TIMEOUT, || {
        let rules = rules()?;
        ensure!(rules.matches("--comment overlayd").count() == 4, "{rules}");
        Ok(())
    })?;
    gets_out_by(&client, lab.outside())?;
    // With Docker 20.10, forwarded IPv6 is dropped and ip6tables has no DOCKER-USER chain for the
    // agent's rules, so `status` reports the drop. Later versions have that chain.
    if host.exec(&["ip6tables-nft-save", "-t", "filter"])?.contains(":DOCKER-USER") {
        gets_out(lab, &client)?;
        nothing_drops(host)?;
    } else {
        eventually("what drops is named", TIMEOUT, || {
            let named = drops(host)?;
            ensure!(named.len() == 1 && named[0].contains("ip6 filter"), "{named:?}");
            Ok(())
        })?;
    }
    docker.stop()?;
    let docker = dockerd(host)?;
    gets_out_by(&client, lab.outside())?;
    docker.stop()?;

    drop(client);
    host.stop_agent()?;
    host.overlayd(&["teardown"])?.ok()?;
    ensure!(!rules()?.contains("overlayd"), "left behind: {}", rules()?);
    Ok(())
}

fn firewalld_itself(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    let firewalld = Firewalld::start(host)?;
    let cmd = |args: &[&str]| firewalld.machine().run(host, "firewall-cmd", args);
    let mut agent = firewalld.machine().agent(host)?;
    host.overlayd(&["init"])?.ok()?;
    let client = shop(host)?;
    gets_out(lab, &client)?;
    is_visited(lab)?;
    let zones = || cmd(&["--get-active-zones"]);
    let uplink = uplink(host)?;
    ensure!(zones()?.contains(&uplink), "{uplink} is in no zone: {}", zones()?);
    nothing_drops(host)?;

    cmd(&["--reload"])?;
    gets_out(lab, &client)?;
    // An uplink that the operator moves to another zone stays there.
    cmd(&["--zone=work", &format!("--change-interface={uplink}")])?;
    eventually("what drops is named", TIMEOUT, || {
        let named = drops(host)?;
        ensure!(named.len() == 1 && named[0].contains("inet firewalld"), "{named:?}");
        Ok(())
    })?;
    ensure!(zones()?.contains("work"), "{}", zones()?);
    stays_in(lab, &client)?;
    cmd(&["--zone=work", &format!("--remove-interface={uplink}")])?;
    gets_out(lab, &client)?;

    // Deleting the last uplink removes its zone entry.
    close(host, client)?;
    eventually("no uplink stands in a zone", TIMEOUT, || {
        ensure!(agent.is_running()?, "the agent ended: {}", agent.stderr());
        let zones = zones()?;
        ensure!(!zones.contains("ov-"), "{zones}");
        Ok(())
    })
}

fn ufw_itself(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    let machine = Machine::with_ufw(host)?;
    let ufw = |args: &[&str]| machine.run(host, "ufw", args);
    let mut agent = machine.agent(host)?;
    host.overlayd(&["init"])?.ok()?;
    let client = shop(host)?;
    gets_out(lab, &client)?;
    let added = || ufw(&["show", "added"]);
    ensure!(!added()?.contains("ov-"), "ufw is not active: {}", added()?);

    ufw(&["allow", "7947/udp"])?;
    ufw(&["--force", "enable"])?;
    eventually("ufw lets networks out", TIMEOUT, || {
        let added = added()?;
        ensure!(added.matches("comment 'overlayd'").count() == 2, "{added}");
        Ok(())
    })?;
    nothing_drops(host)?;
    gets_out(lab, &client)?;
    is_visited(lab)?;
    ufw(&["reload"])?;
    gets_out(lab, &client)?;
    is_visited(lab)?;
    host.overlayd(&["doctor"])?.ok()?;

    close(host, client)?;
    eventually("the last uplink takes its rules with it", TIMEOUT, || {
        ensure!(agent.is_running()?, "the agent ended: {}", agent.stderr());
        let added = added()?;
        ensure!(!added.contains("overlayd") && added.contains("7947/udp"), "{added}");
        Ok(())
    })
}

fn named_and_left(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    let mine = "table inet mine { chain forward { \
        type filter hook forward priority 0; policy drop; }; }";
    host.exec(&["nft", mine])?;
    let table = || host.exec(&["nft", "-s", "list", "table", "inet", "mine"]);
    let before = table()?;
    lab.form_cluster()?;
    host.overlayd(&["doctor"])?.prints(&["note firewall: forward of inet mine"])?;
    let client = client(host)?;
    eventually("what drops is named", TIMEOUT, || {
        let named = drops(host)?;
        ensure!(
            named.len() == 1 && named[0].contains("chain forward of table inet mine"),
            "{named:?}"
        );
        Ok(())
    })?;
    let doctor = host.overlayd(&["doctor"])?;
    let is_bad = doctor.stdout.contains("BAD  firewall: forward of inet mine");
    ensure!(doctor.code == 1 && is_bad, "{doctor}");
    stays_in(lab, &client)?;
    ensure!(table()? == before, "the table is changed: {}", table()?);
    for hint in hints(host)? {
        host.exec(&["sh", "-c", &hint])?;
    }
    gets_out(lab, &client)?;
    nothing_drops(host)
}

fn operators_own_table(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    let own = format!(
        "table inet overlayd-user {{ chain before {{ \
         type filter hook prerouting priority dstnat - 10; \
         ip daddr {} icmp type echo-request drop; \
         meta nfproto ipv4 tcp dport 8080 reject with tcp reset; }}; }}",
        lab.outside()
    );
    host.exec(&["nft", &own])?;
    let table = || host.exec(&["nft", "list", "table", "inet", "overlayd-user"]);
    let before = table()?;
    lab.form_cluster()?;
    let client = shop(host)?;
    gets_out_by(&client, lab.outside_v6())?;
    ensure!(client.ping(lab.outside()).is_err(), "the operator's rule is passed by");
    eventually("visitors come by IPv6", TIMEOUT, || visit(lab, &v6(host)))?;
    ensure!(visit(lab, &host.address()).is_err(), "the operator's rule is passed by");
    nothing_drops(host)?;
    ensure!(host.overlayd(&["verify"])?.code == 0, "it is something to repair");
    drop(client);
    host.stop_agent()?;
    host.overlayd(&["teardown"])?.ok()?;
    ensure!(table()? == before, "{}", table()?);
    Ok(())
}

fn client(host: &Host) -> Result<Sandbox> {
    host.overlayd(&["network", "create", "app"])?.ok()?;
    host.run("app", "client", &["sleep", "600"])
}

fn gets_out(lab: &Lab, client: &Sandbox) -> Result<()> {
    [lab.outside(), lab.outside_v6()].iter().try_for_each(|outside| gets_out_by(client, outside))
}

fn gets_out_by(client: &Sandbox, outside: &str) -> Result<()> {
    eventually(&format!("{outside} answers"), TIMEOUT, || client.ping(outside))
}

fn stays_in(lab: &Lab, client: &Sandbox) -> Result<()> {
    for outside in [lab.outside(), lab.outside_v6()] {
        ensure!(client.ping(outside).is_err(), "{outside} answers though a chain drops");
    }
    Ok(())
}

fn nothing_drops(host: &Host) -> Result<()> {
    eventually_empty("nothing drops what networks need", TIMEOUT, || drops(host))
}

/// Starts a web server published on port 8080. Its sandbox also serves as a client.
fn shop(host: &Host) -> Result<Sandbox> {
    let file = host.home().join("shop.yaml");
    std::fs::write(&file, SHOP)?;
    host.overlayd(&["apply", "-f", &file.to_string_lossy()])?.ok()?;
    host.run_with("shop_net", "web", &["--service", "shop_web"], SERVER)
}

/// Stops the server and removes its stack.
fn close(host: &Host, shop: Sandbox) -> Result<()> {
    drop(shop);
    let file = host.home().join("shop.yaml");
    eventually("the shop is removed", TIMEOUT, || {
        host.overlayd(&["rm", "-f", &file.to_string_lossy()])?.ok()
    })
    .map(drop)
}

fn is_visited(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    for address in [host.address(), v6(host)] {
        eventually(&format!("{address} is visited"), TIMEOUT, || visit(lab, &address))?;
    }
    Ok(())
}

/// Requests the published port from outside the cluster.
fn visit(lab: &Lab, host: &str) -> Result<()> {
    let url = format!("http://{host}:8080/");
    let page = lab.fabric().exec(&["curl", "-sS", "-f", "-m", "2", &url])?;
    ensure!(page == "hello from h1\n", "{page}");
    Ok(())
}

fn v6(host: &Host) -> String {
    format!("[{}]", host.address_v6())
}

/// The messages in `status` about chains that drop traffic.
fn drops(host: &Host) -> Result<Vec<String>> {
    words(host, "firewall_drops", "message")
}

/// The firewall hints in `status`.
fn hints(host: &Host) -> Result<Vec<String>> {
    words(host, "firewall_drops", "hint")
}

fn words(host: &Host, code: &str, field: &str) -> Result<Vec<String>> {
    let status = host.json(&["status"])?;
    let problems = status["problems"].as_array().context("problems are a list")?;
    let failed = problems.iter().find(|problem| problem["code"] == "firewall_failed");
    ensure!(failed.is_none(), "{failed:?}");
    let found = problems.iter().filter(|problem| problem["code"] == code);
    Ok(found.filter_map(|problem| problem[field].as_str().map(str::to_owned)).collect())
}

fn uplink(host: &Host) -> Result<String> {
    let links: Value = serde_json::from_str(&host.namespace().ip(&["-j", "link", "show"])?)?;
    let names = links.as_array().into_iter().flatten().filter_map(|link| link["ifname"].as_str());
    names
        .filter(|name| name.starts_with("ov-") && !name.starts_with("ov-x"))
        .map(str::to_owned)
        .next()
        .context("no uplink")
}

const SHOP: &str = "\
name: shop
services:
  web:
    networks: [net]
    ports: ['8080:80']
networks:
  net: {}
";
/// Longer than the agent's polling interval for rules that have no change notifications.
const TIMEOUT: Duration = Duration::from_secs(30);
