//! The notices of `apply` and `up` about discovery: how to move a proxy from Docker's socket to a
//! discovery socket, and which labels that socket does not show.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use api::client::Client;
use api::compose::{PROJECT, SERVICE};
use api::error::Failure;
use api::text::some_of;
use api::types::Network;
use compose::{Dialect, LabelReader, Program, SocketMount, Stack, TraefikConfig};
use gossip::proxy_labels;

use super::difference::line;
use super::files::notice;

/// All notices, or an empty string. Fails if a proxy's constraint would not apply.
pub(super) async fn notices(client: &Client, stack: &Stack) -> anyhow::Result<String> {
    let proxies = &stack.startup.proxies;
    if proxies.docker_sockets.is_empty()
        && proxies.discovery_mounts.is_empty()
        && proxies.routed.is_empty()
        && proxies.readers.is_empty()
    {
        return Ok(String::new());
    }
    let directory = client.socket().with_file_name("discovery");
    let networks = client.networks().await?;
    let adviser = Adviser::new(stack, &networks, directory);
    adviser.check_constraints()?;
    Ok(adviser.text())
}

/// The labels that a proxy reads, and that the socket of one network hides.
struct HiddenLabels {
    message: String,
    /// The step that shows them.
    remedy: String,
    /// Whether the proxy reads that socket. Otherwise it may read Docker's through another service.
    is_read: bool,
}

struct Adviser<'a> {
    stack: &'a Stack,
    /// The parent of the sockets' directories.
    directory: PathBuf,
    /// The names of the networks that have discovery once the stack is applied.
    enabled: BTreeSet<&'a str>,
    /// The `discovery_labels` of each network once the stack is applied.
    prefixes: BTreeMap<&'a str, &'a BTreeSet<String>>,
}

impl<'a> Adviser<'a> {
    fn new(stack: &'a Stack, existing: &'a [Network], directory: PathBuf) -> Self {
        let mut all: BTreeMap<_, _> =
            existing.iter().map(|network| (&*network.name, network.discovery)).collect();
        let requests = stack.networks.values().map(|network| &network.request);
        all.extend(
            requests.clone().filter_map(|network| Some((&*network.name, network.discovery?))),
        );
        let enabled = all.into_iter().filter(|(_, is_on)| *is_on).map(|(name, _)| name).collect();
        let prefixes = existing.iter().map(|network| (&*network.name, &network.discovery_labels));
        let stated = requests
            .filter_map(|network| Some((&*network.name, network.discovery_labels.as_ref()?)));
        Self { stack, directory, enabled, prefixes: prefixes.chain(stated).collect() }
    }

    fn text(&self) -> String {
        let proxies = &self.stack.startup.proxies;
        // Many programs need Docker's own socket. An unknown one gets a notice only if nothing else
        // in the file or the cluster seems to read the labels.
        let has_reader = proxies.docker_sockets.values().any(|mount| mount.program.is_some())
            || proxies.backends.iter().all(|key| self.is_served(key));
        let sockets = proxies
            .docker_sockets
            .iter()
            .filter(|(key, _)| !self.is_left_to_deployment(key))
            .filter(|(_, socket)| socket.program.is_some() || !has_reader);
        let changes = sockets.take(MAX_PROXIES).filter_map(|(key, mount)| self.changes(key, mount));
        let changes: String = changes.collect();
        // Without any discovery socket, the labels are meant for Docker's.
        let is_in_use = !self.enabled.is_empty() || !changes.is_empty();
        let is_listed = |key: &str| {
            let in_swarm_api = self.stack.services.get(key).is_some_and(|own| own.swarm.is_some());
            self.is_served(key) || in_swarm_api && proxies.discovery_mounts.is_empty()
        };
        let routed = proxies.routed.iter().filter(|(key, _)| is_in_use && !is_listed(key));
        // The changes already name the services that only lack the network.
        let unlisted =
            routed.filter(|(key, _)| changes.is_empty() || !proxies.backends.contains(*key));
        let unlisted = unlisted_labels(unlisted);
        let mounts = proxies.discovery_mounts.iter().filter_map(|mount| self.bad_mount(mount));
        let hidden = self.all_hidden_labels().into_iter();
        let hidden = hidden.map(|labels| notice(&labels.message, &labels.remedy));
        [changes].into_iter().chain(mounts).chain(hidden).chain(unlisted).collect()
    }

    /// Refuses a constraint on a hidden label, because a negative one would exclude nothing.
    fn check_constraints(&self) -> Result<(), Failure> {
        let read = self.all_hidden_labels().into_iter().filter(|labels| labels.is_read);
        let failures = read.map(|labels| Failure::new(labels.message).hint(labels.remedy));
        Failure::several(failures.collect()).map_or(Ok(()), Err)
    }

    fn all_hidden_labels(&self) -> Vec<HiddenLabels> {
        let readers = self.stack.startup.proxies.readers.iter();
        readers.flat_map(|(key, reader)| self.hidden_labels(key, reader)).collect()
    }

    /// Whether the deployment decides which socket a service gets, and explains that itself.
    fn is_left_to_deployment(&self, key: &str) -> bool {
        let startup = &self.stack.startup;
        startup.dialect == Dialect::Swarm
            || startup.deploy.get(key).is_some_and(|deploy| deploy.docker_socket.is_some())
    }

    /// Whether a service is on a network with discovery.
    fn is_served(&self, key: &str) -> bool {
        let mut networks =
            self.stack.services.get(key).into_iter().flat_map(|service| service.networks.keys());
        networks.any(|name| self.enabled.contains(&**name))
    }

    /// The labels that a proxy reads and that its sockets hide.
    fn hidden_labels(&self, key: &str, reader: &LabelReader) -> Vec<HiddenLabels> {
        let service = self.stack.services.get(key);
        // A proxy without a mount may reach the socket through another container.
        let may_read = |name: &&&str| {
            if reader.networks.iter().any(|network| self.enabled.contains(&**network)) {
                reader.networks.contains(**name)
            } else {
                !self.stack.startup.proxies.docker_sockets.contains_key(key)
                    && service.is_none_or(|service| service.networks.contains_key(**name))
            }
        };
        let hidden = self.enabled.iter().filter(may_read).filter_map(|network| {
            let (labels, remedy) = self.show(network, reader)?;
            let message = format!(
                "service {key} has a constraint or default rule on {labels}, which the discovery socket of network {network} hides, so it may serve containers that it should exclude"
            );
            let is_read = reader.networks.contains(*network)
                || self.stack.startup.proxies.docker_sockets.is_empty();
            Some(HiddenLabels { message, remedy, is_read })
        });
        hidden.collect()
    }

    /// The labels of `reader` that a network hides, and the step that shows them.
    fn show(&self, network: &str, reader: &LabelReader) -> Option<(String, String)> {
        let mut prefixes = self.prefixes.get(network).copied().cloned().unwrap_or_default();
        let is_hidden = |label: &&String| {
            !proxy_labels::matches(label, &prefixes)
                && ![PROJECT, SERVICE].contains(&label.as_str())
        };
        let hidden: Vec<_> = reader.labels.iter().filter(is_hidden).cloned().collect();
        let noun = match hidden.len() {
            0 => return None,
            1 => "label",
            _ => "labels",
        };
        let labels = format!("the {noun} {}", some_of(&hidden));
        prefixes.extend(hidden);
        let list = Vec::from_iter(prefixes);
        let step = match self.own_key(network) {
            Some(key) => {
                format!("set in networks.{key}.x-overlayd: discovery_labels: [{}]", list.join(", "))
            }
            None => format!(
                "extend the network's discovery_labels on a manager, and apply its stacks again: overlayd network update {network} --discovery-labels {}",
                list.join(",")
            ),
        };
        Some((labels, step))
    }

    /// The Compose key of a network that the stack creates.
    fn own_key(&self, name: &str) -> Option<&'a String> {
        let mut networks = self.stack.networks.iter();
        networks
            .find(|(_, defined)| !defined.external && defined.request.name == name)
            .map(|(key, _)| key)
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
        if !self.enabled.contains(network) {
            steps.push(self.enable(network));
        }
        let hidden = self
            .stack
            .startup
            .proxies
            .readers
            .get(key)
            .and_then(|reader| self.show(network, reader));
        steps.extend(hidden.map(|(labels, step)| {
            format!("its constraint or default rule needs {labels}, so {step}")
        }));
        let backends = self.stack.startup.proxies.backends.iter();
        let absent: Vec<_> = backends
            .filter(|backend| !self.stack.services[*backend].networks.contains_key(network))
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
        for name in
            startup.proxies.backends.iter().flat_map(|backend| services[backend].networks.keys())
        {
            *backends.entry(name).or_default() += 1;
        }
        let names = networks.values().map(|network| (&*network.request.name, network.external));
        names
            .filter(|(name, _)| {
                services.get(proxy).is_none_or(|service| service.networks.contains_key(*name))
            })
            .max_by_key(|&(name, external)| {
                (self.enabled.contains(name), backends.get(name), external)
            })
            .map(|(name, _)| name)
    }

    /// The step that turns discovery on.
    fn enable(&self, name: &str) -> String {
        match self.own_key(name) {
            Some(key) => format!(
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

/// The notices for the services that no socket lists, each given with its `network_mode`.
fn unlisted_labels<'a>(
    services: impl Iterator<Item = (&'a String, &'a Option<String>)>,
) -> Vec<String> {
    let mut by_mode = BTreeMap::<_, Vec<_>>::new();
    for (key, mode) in services {
        by_mode.entry(mode.as_deref()).or_default().push(key);
    }
    let notices = by_mode.into_iter().map(|(mode, keys)| {
        let reason = match mode {
            Some(mode) => format!("network_mode {mode} leaves no endpoint to list"),
            None => "it lists only the containers of a network with discovery".into(),
        };
        let hint = match mode.map(|mode| mode.split_once(':')) {
            Some(Some((kind, owner))) => {
                format!("move the labels to {kind} {owner}, and state the port in them")
            }
            Some(None) => "use a network with discovery instead, or define the route in the proxy's own configuration".into(),
            None => "connect to the proxy's network, or set on a network: x-overlayd: {discovery: true}".into(),
        };
        let keys = some_of(&keys);
        notice(&format!("no discovery socket shows the proxy labels or variables of {keys}: {reason}"), &hint)
    });
    notices.collect()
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
        let adviser = Adviser::new(&stack, &[], "/run/overlayd/discovery".into());
        match adviser.check_constraints() {
            Ok(()) => adviser.text(),
            Err(failure) => {
                format!("refused: {}; {}", failure.message, failure.hint.unwrap_or_default())
            }
        }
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
    fn constraint_on_a_hidden_label_names_the_label_and_the_setting() {
        let reading = |label: &str, mount: &str, network: &str| {
            let flag = format!("'--providers.docker.constraints=!Label(`{label}`,`private`)'");
            advice(&format!("command: [{flag}], {mount}"), network)
        };
        let on = "x-overlayd: {discovery: true, discovery_labels: [gatus.]}";
        let mount = "volumes: ['/run/overlayd/discovery/shop_default:/discovery:ro']";
        for mount in [mount, SOCKET, "network_mode: host", ""] {
            let text = reading("tier", mount, on);
            assert!(text.contains("the label tier,"), "{mount}: {text}");
            assert_eq!(text.starts_with("refused: "), mount != SOCKET, "{text}");
            assert_eq!(text.matches("discovery_labels: [gatus., tier]").count(), 1, "{text}");
        }
        for label in ["gatus.tier", "traefik.tier", PROJECT] {
            assert_eq!(reading(label, mount, on), "");
        }
        let external = reading("tier", SOCKET, "external: true, name: proxy");
        assert!(external.contains("update proxy --discovery-labels tier"), "{external}");
    }

    #[test]
    fn labels_that_no_socket_lists_get_a_notice() {
        let on = "x-overlayd: {discovery: true}";
        for (settings, expected) in [
            ("network_mode: 'service:web', labels: [caddy=x]", "move the labels to service web"),
            ("network_mode: 'container:vpn', environment: [VIRTUAL_HOST=x]", "to container vpn"),
            ("network_mode: host, deploy: {labels: {traefik.enable: true}}", "network_mode host"),
            ("networks: [other], labels: [traefik.enable=true]", "network with discovery"),
        ] {
            let text = advice(settings, on);
            assert!(text.contains("variables of edge: ") && text.contains(expected), "{text}");
            assert_eq!(advice(settings, ""), "", "the cluster has no discovery");
        }
        assert_eq!(
            advice("network_mode: host, labels: [traefik.enable=false, traefik.a=b]", on),
            ""
        );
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
