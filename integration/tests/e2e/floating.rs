//! Addresses that containers add to their own interfaces, as VRRP does.

use std::time::Duration;

use anyhow::{Result, ensure};
use integration::{Engine, Feature, Host, Lab, Sandbox, Scenario, eventually, eventually_lacks};

use crate::names::SERVER;
use crate::physical::in_sync;

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new("floating::reserved_address_moves_between_hosts", 2, moves).full_tier(),
        Scenario::new("floating::docker_container_can_add_only_a_reserved_address", 1, docker)
            .full_tier()
            .needs(&[Feature::OVERLAY, &[Feature::Docker]].concat()),
    ]
}

fn moves(lab: &Lab) -> Result<()> {
    let [h1, h2] = [1, 2].map(|number| lab.host(number));
    lab.form_cluster()?;
    create(h1)?;
    let first = h1.run("app", "first", SERVER)?;
    let second = h2.run("app", "second", SERVER)?;
    let client = h1.run("app", "client", &["sleep", "600"])?;
    let other = h2.run("app", "other", &["sleep", "600"])?;
    let change = |sandbox: &Sandbox, verb| {
        [format!("{V4}/24"), format!("{V6}/64")].iter().try_for_each(|address| {
            sandbox.exec(&["ip", "addr", verb, address, "dev", "eth0"]).map(drop)
        })
    };
    let urls = [format!("http://{V4}/"), format!("http://[{V6}]/")];
    let is_served_by = |client: &Sandbox, host: &Host| {
        eventually(&format!("{} serves the floating addresses", host.name()), SOON, || {
            for url in &urls {
                let page = client.curl(url)?;
                ensure!(page == format!("hello from {}\n", host.name()), "{url}: {page}");
            }
            Ok(())
        })
    };
    change(&first, "add")?;
    is_served_by(&client, h1)?;
    is_served_by(&other, h1)?;

    change(&second, "add")?;
    is_served_by(&client, h2)?;
    is_served_by(&other, h2)?;
    h1.expect_problem_text(&format!("second and first both have the floating address {V4}"), SOON)?;

    // The address returns to the endpoint that still has it, even though host 1's agent is down
    // during the change.
    h1.kill_agent()?;
    change(&second, "del")?;
    h1.start_agent(&[])?;
    is_served_by(&other, h1)?;

    // The policies of the endpoint that holds the floating address apply to that address too.
    h1.overlayd(&["policy", "allow", "--network", "app", "other", "first:80"])?.ok()?;
    eventually("the policy denies the other client", SOON, || {
        ensure!(urls.iter().all(|url| client.curl(url).is_err()));
        Ok(())
    })?;
    is_served_by(&other, h1)?;

    // Policies that allow the holder as a client also allow traffic from the floating address.
    h1.overlayd(&["policy", "allow", "--network", "app", "first", "second:80"])?.ok()?;
    let url = format!("http://[{}]/", second.v6());
    eventually("only the holder reaches the server", SOON, || {
        ensure!(other.curl(&url).is_err());
        first.exec(&["curl", "-sSfm", "2", "--interface", V6, &url])
    })?;

    second.exec(&["ip", "addr", "add", &format!("{}/32", client.v4()), "dev", "eth0"])?;
    h2.expect_problem_text(
        &format!("app/second added {} to its interface, which overlayd removed", client.v4()),
        SOON,
    )?;
    ensure!(h2.agent_log()?.contains("removed an address that the container added"));
    [h1, h2].into_iter().try_for_each(in_sync)
}

fn docker(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    let engine = Engine::start(host)?;
    lab.form_cluster()?;
    create(host)?;
    engine.has_network("app")?;
    engine.docker(&["run", "-d", "--name", "lb", "--network", "app", "image", "sleep", "600"])?;
    let container = engine.namespace("lb")?;
    let client = host.run("app", "client", &["sleep", "600"])?;
    for address in [V4, "10.200.0.223"] {
        container.ip(&["addr", "add", &format!("{address}/32"), "dev", "eth0"])?;
    }
    eventually("the reserved address responds", SOON, || client.ping(V4))?;
    host.expect_problem_text(
        "added 10.200.0.223 to its interface, whose traffic is dropped",
        SOON,
    )?;
    ensure!(client.ping("10.200.0.223").is_err());

    container.ip(&["addr", "del", "10.200.0.223/32", "dev", "eth0"])?;
    eventually_lacks("the problem clears", SOON, "address_rejected", || {
        Ok(host.json(&["status"])?["problems"].to_string())
    })
}

fn create(host: &Host) -> Result<()> {
    let words = format!(
        "network create app --subnet 10.200.0.0/24 --subnet fd20::/64 --aux-address a={V4} --aux-address b={V6}"
    );
    host.overlayd(&words.split(' ').collect::<Vec<_>>())?.ok().map(drop)
}

const V4: &str = "10.200.0.222";
const V6: &str = "fd20::222";
const SOON: Duration = Duration::from_secs(20);
