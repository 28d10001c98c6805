//! Runs the guides' recipes, with the configuration in the guides' own text.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::eventually::eventually;
use crate::features::recipe_program;
use crate::host::Host;
use crate::lab::Lab;
use crate::process::Job;
use crate::servers::Nginx;

/// Reads a page at run time, so that editing it rebuilds no test. `path` is relative to the
/// repository's root.
///
/// # Errors
/// The page cannot be read.
pub fn read_page(path: &str) -> Result<String> {
    let path = format!("{}/../{path}", env!("CARGO_MANIFEST_DIR"));
    fs::read_to_string(&path).context(path)
}

/// Reads a page of `docs/guides` with [`read_page`].
///
/// # Errors
/// The page cannot be read.
pub fn read_guide(name: &str) -> Result<String> {
    read_page(&format!("docs/guides/{name}"))
}

/// The contents of a page's code blocks in `language`.
pub fn code_blocks<'a>(page: &'a str, language: &str) -> Vec<&'a str> {
    let blocks = page.split("```").skip(1).step_by(2);
    blocks.filter_map(|block| block.strip_prefix(language)?.strip_prefix('\n')).collect()
}

/// The content of a page's first code block in `language`.
///
/// # Errors
/// There is none.
pub fn code_block<'a>(page: &'a str, language: &str) -> Result<&'a str> {
    let block = code_blocks(page, language).first().copied();
    block.with_context(|| format!("the page has no {language} block"))
}

/// Forms a cluster that publishes port 8080, with a [`backend`] on each host.
///
/// # Errors
/// A command fails, or a host does not serve the port.
pub fn publish(lab: &Lab) -> Result<Vec<Nginx>> {
    lab.form_cluster()?;
    fs::write(lab.host(1).home().join("compose.yaml"), STACK)?;
    lab.host(1).overlayd(&["apply", "-f", "compose.yaml", "-p", "shop"])?.ok()?;
    lab.converged()?;
    let backends = lab.hosts().iter().map(backend).collect::<Result<_>>()?;
    for ingress in lab.hosts() {
        let url = format!("http://{}:8080/", ingress.address());
        for host in lab.hosts() {
            eventually("the port reaches every backend", TIMEOUT, || {
                let page = lab.fabric().exec(&["curl", "-sSm2", &url])?;
                ensure!(page.contains(host.name()), "{url}: {page}");
                Ok(())
            })?;
        }
    }
    Ok(backends)
}

/// Starts a backend of the published port. Its page is `web-` and the host's name.
///
/// # Errors
/// The server does not start.
pub fn backend(host: &Host) -> Result<Nginx> {
    Nginx::start(host, "shop_default", &format!("web-{}", host.name()), &["--service", "web"])
}

/// Connects a host to the fabric, or disconnects it. To its peers, that is a power failure.
///
/// # Errors
/// `ip` fails.
pub fn set_connected(lab: &Lab, host: &Host, is_connected: bool) -> Result<()> {
    lab.fabric().ip(&["link", "set", host.name(), if is_connected { "up" } else { "down" }])?;
    Ok(())
}

/// Starts keepalived on hosts 1 and 2, and waits until host 1 holds the [`FLOATING`] address.
///
/// # Errors
/// keepalived does not start.
pub fn float_address(lab: &Lab) -> Result<[Job; 2]> {
    let page = read_guide("float-an-address.md")?;
    let first = code_block(&page, "text")?;
    let second = first
        .replace("192.0.2.2\n", "PEER\n")
        .replace("192.0.2.1\n", "192.0.2.2\n")
        .replace("192.0.2.1:", "192.0.2.2:")
        .replace("PEER", "192.0.2.1")
        .replace("priority 200", "priority 100");
    Ok([keepalived(lab.host(1), first, "MASTER")?, keepalived(lab.host(2), &second, "BACKUP")?])
}

fn keepalived(host: &Host, config: &str, state: &str) -> Result<Job> {
    let file = |name| host.home().join(name);
    fs::write(file("keepalived.conf"), config)?;
    let mut command = host.command(recipe_program("keepalived")?);
    command.args(["--dont-fork", "--vrrp", "--log-console", "--no-syslog"]);
    command.arg("-f").arg(file("keepalived.conf"));
    command.arg("-p").arg(file("keepalived.pid")).arg("-r").arg(file("vrrp.pid"));
    let job = host.spawn_command(command)?;
    eventually("keepalived has started", TIMEOUT, || {
        ensure!(job.stderr().contains(&format!("Entering {state} STATE")), "{}", job.stderr());
        Ok(())
    })?;
    Ok(job)
}

/// The published port on the floating address.
pub const FLOATING: SocketAddr =
    SocketAddr::V4(SocketAddrV4::new(Ipv4Addr::new(192, 0, 2, 100), 8080));

const STACK: &str = "services: {web: {ports: ['8080:80'], x-overlayd: {healthcheck: {tcp: 80}}}}";
const TIMEOUT: Duration = Duration::from_secs(30);
