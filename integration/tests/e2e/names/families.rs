//! IPv4-only DNS, and the names of a sandbox's host.

use anyhow::{Result, ensure};
use integration::{Host, Lab, Sandbox, eventually};

use super::SERVER;
use super::dig::{IDLE, SOON, records};

const HOST_NAMES: [&str; 3] =
    ["host.overlayd.internal", "host.docker.internal", "gateway.docker.internal"];

/// A file with the service `web`, which has `alias`. `network` has the keys of its network.
fn stack(alias: &str, network: &str) -> String {
    format!(
        "name: shop
services:
  web: {{ports: ['8080:80'], networks: {{default: {{aliases: [{alias}]}}}}}}
networks:
  default: {{{network}}}
"
    )
}

/// Networks that mention IPv6 in other ways than `enable_ipv6: true`.
const OTHERS: &str = "\
name: other
services: {}
networks:
  subnet: {ipam: {config: [{subnet: 10.77.0.0/24}, {subnet: 'fd77::/64'}]}}
  disabled: {enable_ipv6: false}
";

pub(super) fn ipv4_only_dns(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    lab.form_cluster()?;
    host.apply(&stack("www", ""))?;
    let backend = host.run_with("shop_default", "w1", &["--service", "web"], SERVER)?;
    let client = host.run("shop_default", "client", IDLE)?;
    expect_for_all_names(host, &client, false)?;

    // Endpoints and published ports keep IPv6.
    client.ping(backend.v6())?;
    let url = format!("http://[{}]:8080/", host.address_v6());
    eventually("the port is published over IPv6", SOON, || {
        lab.fabric().exec(&["curl", "-sSf", "-m", "2", &url])
    })?;

    host.overlayd(&["network", "update", "shop_default", "--ipv4-only-dns=false"])?.ok()?;
    expect_for_all_names(host, &client, true)?;
    host_names_resolve_to_the_host(host, &client)?;

    // Each file has a new alias, so that an answer shows that the file is in effect.
    for (alias, network, has_aaaa) in [
        ("existing", "", true),
        ("set", "x-overlayd: {ipv4_only_dns: true}", false),
        ("kept", "", false),
        ("enabled", "enable_ipv6: true", true),
    ] {
        host.apply(&stack(alias, network))?;
        expect_families(&client, &[alias, "w1"], has_aaaa)?;
    }
    other_networks(host)
}

fn other_networks(host: &Host) -> Result<()> {
    host.overlayd(&["network", "create", "created", "--ipv4-only-dns"])?.ok()?;
    host.apply(OTHERS)?;
    host.apply(&OTHERS.replace("enable_ipv6: false", ""))?;
    for (network, has_ipv6, has_aaaa) in
        [("created", true, false), ("other_subnet", true, true), ("other_disabled", false, false)]
    {
        let sandbox = host.run(network, "own", IDLE)?;
        ensure!(sandbox.v6().is_empty() != has_ipv6, "{network}: {sandbox:?}");
        expect_families(&sandbox, &["own"], has_aaaa)?;
    }
    Ok(())
}

fn host_names_resolve_to_the_host(host: &Host, client: &Sandbox) -> Result<()> {
    let own = host.namespace().ip(&["-brief", "address"])?;
    let found = records(client, &both_families(&HOST_NAMES))?;
    let is_own = |address: &String| own.contains(&format!(" {address}/"));
    ensure!(found.len() == 6 && found.iter().all(is_own), "{found:?} are not all in: {own}");
    Ok(())
}

/// Waits until each of `names` has an A record, and an AAAA record only if `has_aaaa`.
fn expect_families(client: &Sandbox, names: &[&str], has_aaaa: bool) -> Result<()> {
    eventually(&format!("{names:?} have AAAA records: {has_aaaa}"), SOON, || {
        check_families(&records(client, &both_families(names))?, names.len(), has_aaaa)
    })
}

/// As [`expect_families`], for each kind of name, and on the host's DNS server too.
fn expect_for_all_names(host: &Host, client: &Sandbox, has_aaaa: bool) -> Result<()> {
    let names = [&["web", "www", "tasks.web", "w1"][..], &HOST_NAMES].concat();
    expect_families(client, &names, has_aaaa)?;
    let name = "w1.shop_default.overlay.internal";
    eventually(&format!("{name} has an AAAA record on the host: {has_aaaa}"), SOON, || {
        let answer = host.exec(&["dig", "+short", "@127.0.0.79", name, "A", name, "AAAA"])?;
        check_families(&answer.lines().map(str::to_owned).collect::<Vec<_>>(), 1, has_aaaa)
    })
}

/// The arguments with which `dig` asks for the A and then the AAAA records of each name.
fn both_families<'a>(names: &[&'a str]) -> Vec<&'a str> {
    names.iter().flat_map(|&name| [name, "A", name, "AAAA"]).collect()
}

fn check_families(addresses: &[String], names: usize, has_aaaa: bool) -> Result<()> {
    let is_ipv6: Vec<_> = addresses.iter().map(|address| address.contains(':')).collect();
    let per_name: &[bool] = if has_aaaa { &[false, true] } else { &[false] };
    ensure!(is_ipv6 == per_name.repeat(names), "{addresses:?}");
    Ok(())
}
