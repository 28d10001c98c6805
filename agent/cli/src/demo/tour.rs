//! The demo's tour: a network, a service, a published port and a policy. Each part runs real
//! commands and checks their output.

use std::fs;
use std::path::Path;

use anyhow::Context;
use api::error::Failure;
use api::types::EndpointState;
use client::terminal::output::Io;
use dashboard::Dashboard;

use super::cluster;
use super::directory::DIRECTORY;
use super::fabric::{self, CLIENT};
use super::host::{self, Host};
use super::progress::eventually;
use super::shell::Shell;

/// Fails if a program that the demo runs is not installed.
pub(super) fn check_programs() -> anyhow::Result<()> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let is_installed = |program: &str| {
        std::env::split_paths(&path).any(|directory| directory.join(program).is_file())
    };
    let missing = PROGRAMS.into_iter().filter(|(program, _)| !is_installed(program));
    let (programs, packages): (Vec<_>, Vec<_>) = missing.unzip();
    if programs.is_empty() {
        return Ok(());
    }
    Err(Failure::new("the demo needs programs that are not installed")
        .because_of(format!("not in PATH: {}", programs.join(", ")))
        .hint(format!("apt install {}", packages.join(" ")))
        .into())
}

/// Builds the cluster, runs the tour, and then serves the dashboard. The caller holds the demo's
/// lock and cleans up.
pub(super) async fn show(count: u8, io: &mut Io<'_>) -> anyhow::Result<!> {
    for (name, text) in FILES {
        let path = Path::new(DIRECTORY).join(name);
        fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))?;
    }
    let hosts = cluster::build(count, io).await?;
    let shell = &mut Shell(io);
    shell.heading("The cluster")?;
    let all_alive = |table: &str| table.matches(" alive ").count() == hosts.len();
    shell.until(1, "overlayd node ls", 0, all_alive).await?;
    network(shell, &hosts).await?;
    service(shell, &hosts).await?;
    published_port(shell).await?;
    policy(shell, &hosts).await?;
    traffic(shell, &hosts[0]).await?;
    cluster::settle(&hosts).await?;
    // This process is in the machine's own network namespace, so the user's browser can reach the
    // dashboard.
    let dashboard = Dashboard::bind(hosts[0].client.clone(), None).await?;
    shell.heading("The dashboard of h1. Open it in a browser")?;
    shell.0.answer(&format!("    {}\n", dashboard.url()))?;
    shell.heading("All checks passed. Try these in another terminal")?;
    io.answer(&suggestions())?;
    dashboard.serve().await
}

async fn network(shell: &mut Shell<'_, '_>, hosts: &[Host]) -> anyhow::Result<()> {
    let last = hosts.last().expect("the demo has at least two hosts");
    shell.heading("A network across hosts, with DNS")?;
    shell.run(1, "overlayd network create app").await?;
    start_server(shell, last, "app", "web", "").await?;
    let curl = "overlayd run --network app --name guest -- curl -sS http://web/";
    shell.until(1, curl, 0, |page| page.starts_with("web sees")).await
}

async fn service(shell: &mut Shell<'_, '_>, hosts: &[Host]) -> anyhow::Result<()> {
    shell.heading("A service that balances connections over two backends")?;
    shell.run(1, "cat shop.yaml").await?;
    shell.run(1, "overlayd apply -f shop.yaml").await?;
    // With three hosts or more, h1 has no backend, so its published port always forwards to another
    // host.
    for (host, name) in hosts[hosts.len() - 2..].iter().zip(["api1", "api2"]) {
        eventually(async || Ok(host.client.service("shop_api").await?)).await?;
        start_server(shell, host, "shop_default", name, " --service shop_api").await?;
    }
    let both_ready = |table: &str| table.lines().filter(|row| row.ends_with(" yes")).count() == 2;
    shell.until(1, "overlayd service ps shop_api", 0, both_ready).await?;
    let curl = "overlayd run --network shop_default --name storefront -- curl -sS api api api api";
    shell.until(1, curl, 0, |pages| pages.contains("api1") && pages.contains("api2")).await
}

async fn published_port(shell: &mut Shell<'_, '_>) -> anyhow::Result<()> {
    let client = fabric::address(CLIENT);
    shell.heading(&format!(
        "A port published on every host. Backends see the client's real address, {client}"
    ))?;
    let expected = format!(" sees client {client}\n");
    for host in [1, 2] {
        let curl = format!("curl -sS http://{}:8080/", fabric::address(host));
        shell.until(CLIENT, &curl, 0, |page| page.ends_with(&expected)).await?;
    }
    Ok(())
}

async fn policy(shell: &mut Shell<'_, '_>, hosts: &[Host]) -> anyhow::Result<()> {
    shell.heading("A policy that allows billing to reach db, and blocks guest")?;
    start_server(shell, &hosts[1], "app", "db", "").await?;
    let curl = |name| format!("overlayd run --network app --name {name} -- curl -sS http://db/");
    let responds = |page: &str| page.starts_with("db sees");
    // guest connects before the policy exists, so the later failure is due to the policy.
    shell.until(1, &curl("guest"), 0, responds).await?;
    shell.run(1, "overlayd policy allow --network app billing db:80").await?;
    shell.until(1, &curl("guest"), CURL_CANNOT_CONNECT, str::is_empty).await?;
    shell.until(1, &curl("billing"), 0, responds).await
}

/// Starts clients that keep connecting, so that the dashboard has flows to show. The policy denies
/// guest's requests to db.
async fn traffic(shell: &mut Shell<'_, '_>, host: &Host) -> anyhow::Result<()> {
    shell.heading("Background traffic for the service map")?;
    for (network, name, servers) in [
        ("app", "billing", "db web"),
        ("app", "guest", "db web"),
        ("shop_default", "storefront", "api"),
    ] {
        let run = format!("overlayd run --network {network} --name {name}");
        shell.spawn(host.number, &format!("{run} -- python3 traffic.py {servers}"), name)?;
        wait_until_up(host, network, name).await?;
    }
    Ok(())
}

/// Starts the web server as the endpoint `name`, and waits until the endpoint is up. `flags` is
/// empty or starts with a space.
async fn start_server(
    shell: &mut Shell<'_, '_>,
    host: &Host,
    network: &str,
    name: &str,
    flags: &str,
) -> anyhow::Result<()> {
    eventually(async || Ok(host.client.network(network).await?)).await?;
    let line =
        format!("overlayd run --network {network} --name {name}{flags} -- python3 whoami.py");
    shell.spawn(host.number, &line, name)?;
    wait_until_up(host, network, name).await
}

async fn wait_until_up(host: &Host, network: &str, name: &str) -> anyhow::Result<()> {
    let up = eventually(async || {
        let endpoint = host.client.endpoint(&format!("{network}/{name}")).await?;
        if endpoint.state() == EndpointState::Up {
            return Ok(());
        }
        let failure = Failure::new(format!("its state is {}", endpoint.state));
        Err(endpoint.detail.into_iter().fold(failure, Failure::because_of).into())
    });
    up.await.with_context(|| {
        format!("{name} did not start on {}: {}", host.name(), host::log_tail(host.number, name))
    })
}

fn suggestions() -> String {
    let program = std::env::args().next().unwrap_or_else(|| "overlayd".to_owned());
    let commands = [
        (1, "overlayd status"),
        (1, "overlayd endpoint ls"),
        (1, "overlayd run --network app -- ping -c 3 web"),
        (1, "overlayd service drain shop_api api1"),
        (CLIENT, "curl -sS http://192.0.2.1:8080/"),
        (1, "overlayd policy ls"),
    ];
    let lines = commands.map(|(host, line)| format!("    {program} demo exec {host} -- {line}\n"));
    format!(
        "{}\nTo remove the demo, press Ctrl-C here or run `{program} demo down`.\n",
        lines.concat()
    )
}

/// The files that the commands use, in the demo's directory.
const FILES: [(&str, &str); 3] = [
    ("shop.yaml", include_str!("shop.yaml")),
    ("traffic.py", include_str!("traffic.py")),
    ("whoami.py", include_str!("whoami.py")),
];
/// Each program with its Debian package.
const PROGRAMS: [(&str, &str); 3] = [("ip", "iproute2"), ("python3", "python3"), ("curl", "curl")];
/// curl's exit code for a refused connection. A DNS failure or a timeout has another code.
const CURL_CANNOT_CONNECT: i32 = 7;
