//! Network policies, enforced on every host.

pub(crate) mod learning;
mod packets;

use std::time::Duration;

use anyhow::{Result, ensure};
use integration::{Engine, Feature, Lab, Sandbox, Scenario, eventually};

use crate::names::SERVER;
use crate::services::write;

pub(crate) fn scenarios() -> Vec<Scenario> {
    let docker = [Feature::OVERLAY, &[Feature::Docker]].concat();
    let scenarios = [
        Scenario::new("policies::only_allowed_clients_reach_a_database", 3, only_who_may),
        Scenario::new("policies::apply_to_every_kind_of_packet", 2, packets::every_kind),
        Scenario::new("policies::a_file_says_who_may_connect", 2, a_file_says),
        Scenario::new(
            "policies::learned_policies_isolate_a_network_without_an_outage",
            2,
            learning::open_network,
        ),
        Scenario::new(
            "policies::learned_policies_open_no_isolated_endpoint",
            2,
            learning::partly_isolated,
        )
        .full_tier(),
        Scenario::new("policies::apply_to_docker_containers", 2, containers).needs(&docker),
    ];
    scenarios.into_iter().flat_map(Scenario::on_both_paths_if_full).collect()
}

const SOON: Duration = Duration::from_secs(10);

fn only_who_may(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2, h3) = (lab.host(1), lab.host(2), lab.host(3));
    // Test both an encrypted and a plain network.
    for (network, flags) in [("sealed", &["--encrypted"][..]), ("open", &[])] {
        h1.overlayd(&[&["network", "create", network][..], flags].concat())?.ok()?;
        for host in [h2, h3] {
            host.expect_network(network)?;
        }
        let db = h3.run(network, "db", SERVER)?;
        let web = h1.run(network, "web", SERVER)?;
        let cron = h2.run_with(network, "cron", &["--label", "tier=jobs"], SERVER)?;
        let beside = h3.run(network, "beside", SERVER)?;
        for client in [&web, &cron, &beside] {
            reaches(client, "db")?;
        }

        let to = ["--network", network];
        h2.overlayd(&[&["policy", "allow", "web", "db:80"][..], &to].concat())?
            .prints(&["Allowed web to reach db on 80/tcp"])?;
        for client in [&cron, &beside] {
            refused(client, "db")?;
        }
        reaches(&web, "db")?;
        // Outbound connections from `db` and traffic between other endpoints are still allowed.
        reaches(&db, "cron")?;
        reaches(&cron, "web")?;

        let test =
            |from, port| h3.overlayd(&[&["policy", "test", from, "db", port][..], &to].concat());
        let verdict = test("web", "80")?.ok()?;
        ensure!(verdict.starts_with("allowed: web can reach db on 80/tcp: policy "), "{verdict}");
        ensure!(test("web", "81")?.code == 1 && test("cron", "80")?.code == 1);
        let flows = h1.json(&["policy", "refused"])?;
        let known = |from: &str| {
            let flow = |flow: &serde_json::Value| {
                flow["network"] == network
                    && (&flow["from"], &flow["to"]) == (&from.into(), &"db".into())
                    && flow["port"] == 80
            };
            flows["flows"].as_array().is_some_and(|flows| flows.iter().any(flow))
        };
        ensure!(known("cron") && known("beside") && !known("web"), "{flows}");

        let allow = ["policy", "allow", "tier=jobs", "db:80"];
        h1.overlayd(&[&allow[..], &to].concat())?.ok()?;
        reaches(&cron, "db")?;
        // Policies are enforced without running agents.
        for host in lab.hosts() {
            host.kill_agent()?;
        }
        reaches(&web, "db")?;
        ensure!(beside.curl(&format!("http://{}/", db.v4())).is_err(), "nobody looks any more");
        for host in lab.hosts() {
            host.start_agent(&[])?;
        }
        refused(&beside, "db")?;
        reaches(&web, "db")?;

        let ids = h1.overlayd(&["policy", "ls", "--quiet"])?.ok()?;
        let ids: Vec<_> = ids.lines().collect();
        ensure!(ids.len() == 2, "{ids:?}");
        eventually("policies can be changed", SOON, || {
            h2.overlayd(&[&["policy", "rm"][..], &ids].concat())?.ok()
        })?;
        reaches(&beside, "db")?;
    }
    errors(lab)
}

fn errors(lab: &Lab) -> Result<()> {
    let h1 = lab.host(1);
    let _both = [h1.run("open", "twin", SERVER)?, h1.run("sealed", "twin", SERVER)?];
    for (words, why) in [
        (&["allow", "twin", "nowhere:80"][..], &["named nowhere", "--network"][..]),
        (&["allow", "twin", "twin"], &["open", "sealed", "--network"]),
        (&["allow", "twin", "twin:0", "--network", "open"], &["invalid port"]),
        (&["allow", "twin", "twin:1-999", "--network", "open"], &["at most 256 ports"]),
        (&["allow", "a b", "twin", "--network", "open"], &["neither a name"]),
        (&["allow", "a", "b", "--network", "none"], &["no network none"]),
        (&["isolate", "none"], &["no network none"]),
        (&["rm", "aaaaaaaa"], &["no policy aaaaaaaa", "policy ls"]),
    ] {
        h1.overlayd(&[&["policy"][..], words].concat())?.explains(1, why)?;
    }
    ensure!(h1.list(&["policy", "ls"])?.is_empty(), "something was written all the same");
    Ok(())
}

const FILE: &str = "\
name: shop
services:
  web:
    networks: [back]
    ports: ['8080:80']
  db:
    networks: [back]
    x-overlayd: {allow_from: [web]}
    ports: ['127.0.0.1:8081:80']
networks:
  back:
    enable_ipv6: true
    x-overlayd: {isolated: true}
";

fn a_file_says(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    let file = write(h1, "stack.yaml", FILE)?;
    let typo = write(h1, "typo.yaml", &FILE.replace("[web]", "[wbe]"))?;
    let printed = h1.overlayd(&["diff", "-f", &typo])?.stderr;
    ensure!(
        printed.contains("`wbe`, which is not a service") && printed.contains("`web`"),
        "{printed}"
    );
    let bad = write(h1, "bad.yaml", &FILE.replace("[web]", "['a b']"))?;
    h1.overlayd(&["apply", "-f", &bad])?.explains(1, &["bad.yaml:8:", "`allow_from`"])?;

    h1.overlayd(&["apply", "-f", &file])?.ok()?;
    h1.overlayd(&["apply", "-f", &file])?.prints(&["Nothing to change"])?;
    h2.expect_network("shop_back")?;
    let db = h2.run_with("shop_back", "db1", &["--service", "db"], SERVER)?;
    let web = h1.run_with("shop_back", "web1", &["--service", "web"], SERVER)?;
    let other = h2.run("shop_back", "other", SERVER)?;
    reaches(&web, "db")?;
    refused(&other, "db")?;
    refused(&web, "other")?;
    refused(&db, "other")?;
    // A published port is open to all clients.
    reaches(&other, "web")?;
    for host in [h1, h2] {
        let published = format!("http://{}:8080/", host.address());
        eventually("the published port answers", SOON, || {
            lab.host(1).exec(&["curl", "-sSf", "-m", "3", &published])?;
            lab.host(2).exec(&["curl", "-sSf", "-m", "3", &published])
        })?;
        // A port on loopback opens its target only to the hosts' programs.
        eventually("the loopback port answers", SOON, || {
            host.exec(&["curl", "-sSf", "-m", "3", "http://127.0.0.1:8081/"])
        })?;
    }
    refused(&other, "db")?;
    h2.overlayd(&["policy", "ls"])?.prints(&["service shop_db", "(none)"])?;

    // A removed service's containers lose the access that was granted to its name.
    h1.overlayd(&["service", "rm", "shop_web"])?.ok()?;
    refused(&web, "db")?;
    h1.overlayd(&["apply", "-f", &file])?.ok()?;
    reaches(&web, "db")?;

    let open = write(h1, "open.yaml", &FILE.replace("isolated: true", "isolated: false"))?;
    h1.overlayd(&["apply", "-f", &open])?.prints(&["isolated"])?;
    reaches(&web, "other")?;
    refused(&other, "db")?;
    let free = "    x-overlayd: {allow_from: [web]}\n";
    let free = write(
        h1,
        "free.yaml",
        &FILE.replace(free, "").replace("isolated: true", "isolated: false"),
    )?;
    h1.overlayd(&["apply", "-f", &free])?.ok()?;
    reaches(&other, "db")?;

    h1.overlayd(&["policy", "isolate", "shop_back"])?.ok()?;
    let again = h1.overlayd(&["apply", "-f", &free])?;
    ensure!(again.code == 0 && again.stderr.contains("shop_back stays isolated"), "{again}");
    refused(&other, "db")?;
    h1.overlayd(&["policy", "isolate", "shop_back", "--undo"])?.ok()?;
    reaches(&other, "db")
}

fn containers(lab: &Lab) -> Result<()> {
    let (h1, h2) = (lab.host(1), lab.host(2));
    let (one, two) = (Engine::start(h1)?, Engine::start(h2)?);
    lab.form_cluster()?;
    h1.overlayd(&["network", "create", "app", "--isolated"])?.ok()?;
    for engine in [&one, &two] {
        engine.has_network("app")?;
    }
    let web = ["run", "-d", "--network", "app", "--name", "web", "image", "httpd", "-f", "-h"];
    one.docker(&[&web[..], &["/www"]].concat())?;
    h2.expect_endpoint("app/web")?;
    ensure!(two.fetch("app", "http://web/").is_err(), "an isolated network is open");
    h2.overlayd(&["policy", "allow", "*", "web:80"])?.ok()?;
    eventually("the page", SOON, || two.fetch("app", "http://web/"))?;
    Ok(())
}

/// Waits until the client can fetch the page of `server`.
fn reaches(client: &Sandbox, server: &str) -> Result<()> {
    eventually(&format!("{server} answers"), SOON, || client.curl(&format!("http://{server}/")))
        .map(drop)
}

/// Waits until the client's connections are refused without a timeout.
fn refused(client: &Sandbox, server: &str) -> Result<()> {
    eventually(&format!("{server} is closed"), SOON, || {
        for family in ["-4", "-6"] {
            let ask = format!("curl {family} -s -m 2 http://{server}/ >/dev/null; echo $?");
            // curl exits with 7 if refused, and with 28 on a timeout.
            let code = client.exec(&["sh", "-c", &ask])?;
            ensure!(code.trim() == "7", "curl {family} ends with {code}");
        }
        Ok(())
    })
}
