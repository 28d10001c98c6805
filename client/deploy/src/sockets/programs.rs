//! Recognises what a service's program does with Docker's socket.

use std::path::Path;

use compose::Stack;

use super::command_line::{flag, words};
use super::usage::Usage;
use super::{caddy, traefik};
use crate::model::Service;
use crate::project::clean;
use crate::view::MountKind;

/// A program whose configuration decides its [`Usage`].
enum Program {
    Traefik,
    Prometheus,
}

/// The paths in the container at which the program looks for its configuration, in order.
pub(crate) fn config_paths(service: &Service) -> Vec<String> {
    match program(service) {
        Some(Program::Traefik) => {
            let defaults = ["/etc/traefik/traefik", "/root/.config/traefik", "traefik"]
                .into_iter()
                .flat_map(|stem| ["toml", "yaml", "yml"].map(|format| format!("{stem}.{format}")));
            let all = flag(service, "configfile").into_iter().chain(defaults);
            all.map(|path| absolute(service, &path, "/")).collect()
        }
        Some(Program::Prometheus) => {
            let path = flag(service, "config.file");
            let path = path.as_deref().unwrap_or("/etc/prometheus/prometheus.yml");
            vec![absolute(service, path, "/prometheus")]
        }
        None => Vec::new(),
    }
}

/// The host path that a bind mount shows at `path`.
pub(crate) fn host_path(service: &Service, path: &str) -> Option<String> {
    let mounts = service.settings().volumes.into_iter();
    let covering = mounts.filter(|mount| Path::new(path).starts_with(mount.target));
    let mount = covering.max_by_key(|mount| mount.target.len())?;
    let rest = path.strip_prefix(mount.target)?;
    (mount.kind == MountKind::Bind && mount.source.starts_with('/'))
        .then(|| clean(&format!("{}/{rest}", mount.source)))
}

/// `config` is the first file that was found at the [`config_paths`].
pub(crate) fn usage(service: &Service, config: Option<&str>, stack: &Stack) -> Usage {
    if let Some(advice) = compose::swarm_api::writer_advice(&service.image) {
        return Usage::Writes(advice);
    }
    match (program(service), config) {
        (Some(Program::Traefik), _) => match traefik::usage(service, config) {
            Usage::Unknown if has_deploy_labels(stack, "traefik.") && runs(service, "traefik") => {
                Usage::ProbablySwarm
            }
            usage => usage,
        },
        (Some(Program::Prometheus), Some(config)) => prometheus_usage(config),
        _ => caddy_usage(service, stack).unwrap_or(Usage::Unknown),
    }
}

/// Without labels under `deploy`, the program may be content with its host's containers.
fn caddy_usage(service: &Service, stack: &Stack) -> Option<Usage> {
    let needs_swarm = has_deploy_labels(stack, "caddy");
    if !(runs(service, "caddy-docker-proxy") || needs_swarm && caddy::has_settings(service)) {
        return None;
    }
    Some(if needs_swarm && caddy::uses_tcp(service) { Usage::SwarmOverTcp } else { Usage::Caddy })
}

/// The service of the stack that a `tcp://` address in the program's settings names.
pub(crate) fn socket_proxy<'a>(
    service: &Service,
    config: Option<&str>,
    stack: &'a Stack,
) -> Option<&'a str> {
    let text = format!("{} {}", service.body, config.unwrap_or_default());
    let names = |key: &&String| {
        text.contains(&format!("tcp://{key}:"))
            || text.contains(&format!("tcp://{}_{key}:", stack.project))
    };
    stack.startup.deploy.keys().find(names).map(String::as_str)
}

/// Whether any service has a label with this prefix under `deploy`.
fn has_deploy_labels(stack: &Stack, prefix: &str) -> bool {
    let services = stack.services.values();
    let labels = services.filter_map(|own| Some(own.swarm.as_ref()?.split_labels(&own.labels).0));
    labels.flatten().any(|(key, _)| key.starts_with(prefix))
}

/// The text is searched and not parsed, because an entrypoint often fills in a template.
fn prometheus_usage(config: &str) -> Usage {
    let has = |word: &str| {
        config.lines().filter_map(|line| line.split('#').next()).any(|line| line.contains(word))
    };
    match (has("dockerswarm_sd_configs"), has("docker_sd_configs")) {
        (true, _) if !has("unix://") => Usage::SwarmOverTcp,
        (true, true) => Usage::SwarmAndContainers,
        (true, false) => Usage::Swarm,
        (false, _) if has("scrape_config_files") => Usage::Unknown,
        (false, _) => Usage::Containers,
    }
}

fn program(service: &Service) -> Option<Program> {
    let is = |name: &str| runs(service, name) || service.key.eq_ignore_ascii_case(name);
    if is("traefik")
        || flag(service, "configfile").is_some()
        || traefik::usage(service, None) != Usage::Unknown
    {
        return Some(Program::Traefik);
    }
    is("prometheus").then_some(Program::Prometheus)
}

/// Whether the service's image or its executable has this name.
fn runs(service: &Service, name: &str) -> bool {
    let image = service.image.rsplit('/').next().and_then(|last| last.split([':', '@']).next());
    let words = words(service);
    let after_exec = words.windows(2).filter(|pair| pair[0] == "exec").map(|pair| &pair[1]);
    let mut executables = words.first().into_iter().chain(after_exec);
    image == Some(name) || executables.any(|path| path.rsplit('/').next() == Some(name))
}

/// `default` is the working directory of the program's official image.
fn absolute(service: &Service, path: &str, default: &str) -> String {
    crate::files::join(service.settings().working_dir.unwrap_or(default), path)
}
