//! Reads the routers, services and other definitions that Traefik makes of a container's labels.

use std::collections::BTreeMap;

use api::compose::{PROJECT, SERVICE};

pub(super) type Labels = BTreeMap<String, String>;

/// Identifies a definition, in lower case. All containers share one namespace.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Name {
    /// `http`, `tcp`, `udp` or `tls`.
    pub(super) protocol: String,
    /// Such as [`ROUTERS`].
    pub(super) kind: String,
    pub(super) name: String,
}

impl Name {
    fn new(protocol: &str, kind: &str, name: &str) -> Self {
        let [protocol, kind, name] = [protocol, kind, name].map(str::to_ascii_lowercase);
        Self { protocol, kind, name }
    }

    /// The definition of the same protocol that a reference names, unless another provider has it.
    pub(super) fn resolve(&self, kind: &str, reference: &str) -> Option<Self> {
        let (name, provider) = reference.split_once('@').unwrap_or((reference, "docker"));
        ["docker", "swarm"]
            .contains(&provider.trim())
            .then(|| Self::new(&self.protocol, kind, name.trim()))
    }
}

/// A router, a service, a middleware or a TLS store. Labels cannot define anything else.
#[derive(Clone, Debug)]
pub(super) struct Definition {
    /// The start of its labels, as it is spelled: `traefik.http.routers.web`.
    pub(super) prefix: String,
    /// The rest of each label in lower case, with its value. A default definition has none.
    pub(super) options: Labels,
}

impl Definition {
    pub(super) fn option(&self, option: &str) -> Option<&str> {
        self.options.get(option).map(String::as_str).filter(|value| !value.is_empty())
    }

    /// The definitions that this one, which is called `name`, refers to.
    pub(super) fn references<'a>(&'a self, name: &'a Name) -> impl Iterator<Item = Name> {
        let lists =
            self.options.iter().filter_map(|(option, list)| Some((referenced_kind(option)?, list)));
        lists.flat_map(move |(kind, list)| {
            list.split(',').filter_map(move |reference| name.resolve(kind, reference))
        })
    }
}

pub(super) type Definitions = BTreeMap<Name, Definition>;

/// Splits a label's key into the definition's name, its prefix and the option.
pub(super) fn parse(key: &str) -> Option<(Name, &str, &str)> {
    let mut parts = key.splitn(5, '.');
    let root = parts.next()?;
    let protocol = parts.next()?;
    let kind = parts.next()?;
    let name = parts.next()?;
    let option = parts.next()?;
    let is_known =
        ["http", "tcp", "udp", "tls"].iter().any(|known| known.eq_ignore_ascii_case(protocol));
    (root.eq_ignore_ascii_case("traefik") && is_known)
        .then(|| (Name::new(protocol, kind, name), &key[..key.len() - option.len() - 1], option))
}

/// The definitions that `labels` spell out.
pub(super) fn stated(labels: &Labels) -> Definitions {
    let mut definitions = Definitions::new();
    for (key, value) in labels {
        let Some((name, prefix, option)) = parse(key) else { continue };
        let empty = || Definition { prefix: prefix.to_owned(), options: Labels::new() };
        let options = &mut definitions.entry(name).or_insert_with(empty).options;
        options.insert(option.to_ascii_lowercase(), value.clone());
    }
    definitions
}

/// The stated definitions, and the services and the router that Traefik adds as `default_name`.
pub(super) fn with_defaults(labels: &Labels, default_name: &str) -> Definitions {
    let mut definitions = stated(labels);
    let count = |protocol: &str, kind: &str| {
        definitions.keys().filter(|name| name.protocol == protocol && name.kind == kind).count()
    };
    let has = |protocol, kinds: &[&str]| kinds.iter().any(|kind| count(protocol, kind) > 0);
    let is_http = has("http", &[ROUTERS, SERVICES, MIDDLEWARES])
        || !(has("tcp", &[ROUTERS, SERVICES]) || has("udp", &[ROUTERS, SERVICES]));
    let defaults = [
        ("tcp", SERVICES, has("tcp", &[ROUTERS])),
        ("udp", SERVICES, has("udp", &[ROUTERS])),
        ("http", SERVICES, is_http),
        ("http", ROUTERS, is_http && count("http", SERVICES) <= 1),
    ]
    .map(|(protocol, kind, is_needed)| (protocol, kind, is_needed && count(protocol, kind) == 0));
    for (protocol, kind, _) in defaults.into_iter().filter(|(.., is_added)| *is_added) {
        let prefix = format!("traefik.{protocol}.{kind}.{default_name}");
        let definition = Definition { prefix, options: Labels::new() };
        definitions.insert(Name::new(protocol, kind, default_name), definition);
    }
    definitions
}

/// The name of a container's default service and router, and the host name in its default rule.
pub(super) fn default_name(labels: &Labels, container: &str) -> String {
    let parts = match labels.get(SERVICE).zip(labels.get(PROJECT)) {
        Some((service, project)) => [service.as_str(), project.as_str()],
        None => [container, ""],
    };
    let words = parts.into_iter().flat_map(|part| part.split(|c: char| !c.is_alphanumeric()));
    words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join("-")
}

/// The kind of the definitions that an option's value lists, if it lists any.
pub(super) fn referenced_kind(option: &str) -> Option<&'static str> {
    let last = option.rsplit('.').next()?.split('[').next()?;
    [("service", SERVICES), (MIDDLEWARES, MIDDLEWARES)]
        .into_iter()
        .find_map(|(option, kind)| last.eq_ignore_ascii_case(option).then_some(kind))
}

/// Replaces `@swarm` in the references to the `known` definitions, which Traefik's Docker provider
/// supplies when it reads them from containers. Other references may be meant for a real Swarm.
pub(super) fn refer_to_docker(labels: &mut Labels, known: &Definitions) {
    for (key, list) in labels.iter_mut().filter(|(_, value)| value.contains("@swarm")) {
        let Some((owner, _, option)) = parse(key) else { continue };
        let Some(kind) = referenced_kind(option) else { continue };
        let references = list.split(',').map(|item| match item.trim().strip_suffix("@swarm") {
            Some(name) if known.contains_key(&Name::new(&owner.protocol, kind, name)) => {
                format!("{name}@docker")
            }
            _ => item.to_owned(),
        });
        *list = Vec::from_iter(references).join(",");
    }
}

/// Whether a label is one of Traefik's.
pub(super) fn is_label(key: &str) -> bool {
    key.split('.').next().is_some_and(|root| root.eq_ignore_ascii_case("traefik"))
}

/// Whether Traefik ignores a container with these labels.
pub(super) fn is_disabled(labels: &Labels) -> bool {
    labels.iter().any(|(key, value)| {
        key.eq_ignore_ascii_case(ENABLE)
            && ["false", "f", "0"].iter().any(|no| value.eq_ignore_ascii_case(no))
    })
}

/// Makes Traefik ignore a container.
pub(super) fn disable(labels: &mut Labels) {
    labels.retain(|key, _| !key.eq_ignore_ascii_case(ENABLE));
    labels.insert(ENABLE.into(), "false".into());
}

pub(super) const ROUTERS: &str = "routers";
pub(super) const SERVICES: &str = "services";
pub(super) const MIDDLEWARES: &str = "middlewares";
/// The option with the port of a service's servers.
pub(super) const PORT: &str = "loadbalancer.server.port";
const ENABLE: &str = "traefik.enable";
