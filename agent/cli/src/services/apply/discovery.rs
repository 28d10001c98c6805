//! The notices of `apply` that move a proxy from Docker's socket to a discovery socket.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use api::client::Client;
use api::text::some_of;
use api::types::Network;
use compose::{Program, SocketMount, Stack, TraefikConfig};

use super::difference::line;
use super::files::notice;

/// All notices, or an empty string.
pub(super) async fn notices(client: &Client, stack: &Stack) -> anyhow::Result<String> {
    let proxies = &stack.startup.proxies;
    if proxies.docker_sockets.is_empty() && proxies.discovery_mounts.is_empty() {
        return Ok(String::new());
    }
    let directory = client.socket().with_file_name("discovery");
    Ok(Adviser::new(stack, &client.networks().await?, directory).text())
}

struct Adviser<'a> {
    stack: &'a Stack,
    /// The parent of the sockets' directories.
    directory: PathBuf,
    /// The names of the networks that have discovery once the stack is applied.
    enabled: BTreeSet<&'a str>,
}

impl<'a> Adviser<'a> {
    fn new(stack: &'a Stack, existing: &'a [Network], directory: PathBuf) -> Self {
        let mut all: BTreeMap<_, _> = existing.iter().map(|it| (&*it.name, it.discovery)).collect();
        let requests = stack.networks.values().map(|network| &network.request);
        all.extend(requests.filter_map(|it| Some((&*it.name, it.discovery?))));
        let enabled = all.into_iter().filter(|(_, is_on)| *is_on).map(|(name, _)| name).collect();
        Self { stack, directory, enabled }
    }

    fn text(&self) -> String {
        let proxies = &self.stack.startup.proxies;
        // Many programs need Docker's own socket. An unknown one gets a notice only if nothing else
        // in the file or the cluster seems to read the labels.
        let is_served = |key: &String| {
            self.stack.services[key].networks.keys().any(|name| self.enabled.contains(&**name))
        };
        let has_reader = proxies.docker_sockets.values().any(|mount| mount.program.is_some())
            || proxies.backends.iter().all(is_served);
        let sockets =
            proxies.docker_sockets.iter().filter(|(_, it)| it.program.is_some() || !has_reader);
        let changes = sockets.take(MAX_PROXIES).filter_map(|(key, mount)| self.changes(key, mount));
        changes.chain(proxies.discovery_mounts.iter().filter_map(|it| self.bad_mount(it))).collect()
    }

    /// The lines to change for a service that mounts Docker's socket.
    fn changes(&self, key: &str, mount: &SocketMount) -> Option<String> {
        let network = self.network_for(key)?;
        let condition = if mount.program.is_none() { "if it reads the proxy labels, " } else { "" };
        let mut steps = vec![format!(
            "replace that mount with: {}:/discovery:ro",
            self.directory.join(network).display()
        )];
        steps.extend(configuration(mount.program));
        steps.extend((!self.enabled.contains(network)).then(|| self.enable(network)));
        let backends = self.stack.startup.proxies.backends.iter();
        let absent: Vec<_> = backends
            .filter(|it| !self.stack.services[*it].networks.contains_key(network))
            .collect();
        if !absent.is_empty() {
            steps.push(format!("connect {} to network {network}", some_of(&absent)));
        }
        let head = notice(
            &format!(
                "service {key} mounts Docker's socket ({}), which lists only its own host's containers",
                mount.place
            ),
            &format!("{condition}use the discovery socket, which lists those of all hosts:"),
        );
        Some(steps.iter().fold(head, |text, step| text + "    " + &line(step)))
    }

    /// The name of the proxy's network that has discovery, or else the most backends. A proxy with
    /// a `network_mode` can use any network.
    fn network_for(&self, proxy: &str) -> Option<&'a str> {
        let Stack { services, networks, startup, .. } = self.stack;
        let mut backends = BTreeMap::<&str, usize>::new();
        for name in startup.proxies.backends.iter().flat_map(|it| services[it].networks.keys()) {
            *backends.entry(name).or_default() += 1;
        }
        let names = networks.values().map(|network| (&*network.request.name, network.external));
        names
            .filter(|(name, _)| {
                services.get(proxy).is_none_or(|it| it.networks.contains_key(*name))
            })
            .max_by_key(|&(name, external)| {
                (self.enabled.contains(name), backends.get(name), external)
            })
            .map(|(name, _)| name)
    }

    /// The step that turns discovery on.
    fn enable(&self, name: &str) -> String {
        match self.stack.networks.iter().find(|(_, it)| !it.external && it.request.name == name) {
            Some((key, _)) => format!(
                "add at the top level: networks: {{{key}: {{x-overlayd: {{discovery: true}}}}}}"
            ),
            None => format!("run on a manager: overlayd network update {name} --discovery"),
        }
    }

    /// The notice for a discovery mount that has no socket, or that would lose it.
    fn bad_mount(&self, source: &str) -> Option<String> {
        let mut parts = Path::new(source).strip_prefix(&self.directory).ok()?.iter();
        let name = parts.next()?.to_str()?;
        if parts.next().is_some() {
            let message =
                format!("the mount of {source} stops working when the socket is recreated");
            return Some(notice(&message, "mount the socket's directory instead"));
        }
        if self.enabled.contains(name) {
            return None;
        }
        let hint = match self.stack.networks.get(name).map(|network| &network.request.name) {
            Some(full) if full != name => format!("use the network's full name, {full}"),
            _ => self.enable(name),
        };
        Some(notice(
            &format!("{source} has no socket, because no network {name} has discovery"),
            &hint,
        ))
    }
}

/// The steps that point a program at the mounted socket.
fn configuration(program: Option<Program>) -> Vec<String> {
    let docker_host = format!("set in environment: DOCKER_HOST={ENDPOINT}");
    match program {
        Some(Program::Traefik { config, uses_swarm }) => traefik(config, uses_swarm),
        Some(Program::Caddy) => vec![docker_host],
        Some(Program::NginxProxy) => vec![
            docker_host,
            "for backends on workers, add `discovery` to: overlayd cluster set workers-may=LIST"
                .into(),
        ],
        Some(Program::Prometheus) => {
            vec![format!("set in its configuration: docker_sd_configs: [{{host: \"{ENDPOINT}\"}}]")]
        }
        None => vec![format!("set its Docker endpoint to: {ENDPOINT}")],
    }
}

fn traefik(config: TraefikConfig, uses_swarm: bool) -> Vec<String> {
    let (place, swarm, docker, endpoint) = match config {
        TraefikConfig::Flags => {
            ("command", "--providers.swarm", "--providers.docker", ".endpoint=")
        }
        TraefikConfig::Environment => {
            ("environment", "TRAEFIK_PROVIDERS_SWARM", "TRAEFIK_PROVIDERS_DOCKER", "_ENDPOINT=")
        }
        TraefikConfig::File => {
            ("its static configuration", "providers.swarm", "providers.docker", ".endpoint: ")
        }
    };
    let mut steps = vec![format!("set in {place}: {docker}{endpoint}{ENDPOINT}")];
    // The other options are renamed and not removed, because `exposedByDefault` is one of them.
    if uses_swarm || config == TraefikConfig::File {
        steps.push(format!(
            "rename any {swarm} to {docker}, and @swarm to @docker; remove the options swarmMode and refreshSeconds"
        ));
    }
    steps
}

/// The socket's address in the proxy's container.
const ENDPOINT: &str = "unix:///discovery/docker.sock";
/// The most services whose changes are printed.
const MAX_PROXIES: usize = 5;

#[cfg(test)]
mod tests {
    use compose::{Request, Source, read};

    use super::*;

    const SOCKET: &str = "volumes: ['/var/run/docker.sock:/var/run/docker.sock:ro']";

    fn advice(proxy: &str, network: &str) -> String {
        let text = format!(
            "name: shop
services:
  edge: {{{proxy}}}
  web: {{deploy: {{labels: [traefik.enable=true]}}}}
networks: {{default: {{{network}}}, other: {{}}}}"
        );
        let files = vec![Source { name: "f".into(), text }];
        let stack = read(&Request { files, ..Request::default() }).expect("valid").stack;
        Adviser::new(&stack, &[], "/run/overlayd/discovery".into()).text()
    }

    #[test]
    fn each_proxy_gets_its_own_lines() {
        for (proxy, expected) in [
            ("command: [--providers.docker]", "--providers.docker.endpoint=unix:///discovery/"),
            ("command: --providers.swarm=true", "--providers.swarm to --providers.docker"),
            ("environment: {TRAEFIK_PROVIDERS_DOCKER_SWARMMODE: 1}", "options swarmMode"),
            ("image: 'registry:5000/traefik:v3', network_mode: host", "static configuration"),
            ("image: lucaslorentz/caddy-docker-proxy, networks: [default, other]", "DOCKER_HOST"),
            ("image: unknown", "if it reads the proxy labels"),
        ] {
            let text = advice(&format!("{proxy}, {SOCKET}"), "");
            let mount = "/run/overlayd/discovery/shop_default:/discovery:ro";
            for part in [expected, mount, "{default: {x-overlayd: {discovery: true}}}"] {
                assert!(text.contains(part), "{text}");
            }
        }
    }

    #[test]
    fn the_advice_depends_on_the_networks() {
        assert!(advice(SOCKET, "external: true, name: proxy").contains("update proxy --discovery"));
        assert!(advice(&format!("{SOCKET}, networks: [other]"), "").contains("connect web to"));
        assert_eq!(advice(SOCKET, "x-overlayd: {discovery: true}"), "");
    }

    #[test]
    fn a_discovery_mount_must_be_the_directory_of_a_network_with_discovery() {
        let mounting = |path: &str, is_on: bool| {
            advice(
                &format!(
                    "volumes: [{{type: bind, source: /run/overlayd/discovery/{path}, target: /d}}]"
                ),
                &format!("x-overlayd: {{discovery: {is_on}}}"),
            )
        };
        assert_eq!(mounting("shop_default/", true), "");
        assert!(mounting("shop_default", false).contains("discovery: true"));
        assert!(mounting("default", true).contains("full name, shop_default"));
        assert!(mounting("shop_default/docker.sock", true).contains("directory instead"));
    }
}
