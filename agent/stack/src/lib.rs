#![doc = include_str!("../README.md")]

mod addresses;
mod attachments;
mod checks;
mod diagnostic;
mod dotenv;
mod driver_options;
mod duration;
mod exposure;
mod fields;
mod health;
mod interpolate;
mod keys;
mod merge;
mod model;
mod network;
mod node;
mod number;
mod parse;
mod ports;
mod project;
mod published;
#[cfg(test)]
mod reference;
mod replicas;
#[cfg(test)]
mod schema;
mod select;
mod service;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

pub use diagnostic::{Diagnostic, Place, Severity};
pub use duration::parse_argument as parse_duration;
pub use model::{Network, Stack};
pub use ports::parse_port;

use checks::Claims;
use diagnostic::Findings;
use interpolate::Variables;
use merge::Failure;
use network::NetworkDeclaration;
use node::{Map, Node, Value};

/// The inputs of [`read`]. Later files override earlier ones.
#[derive(Clone, Debug, Default)]
pub struct Request {
    /// Compose files.
    pub files: Vec<Source>,
    /// `.env` files; later ones win.
    pub env_files: Vec<Source>,
    /// The environment; it wins over `.env` files.
    pub environment: BTreeMap<String, String>,
    /// `-p`: the project's name.
    pub project: Option<String>,
    /// Name of the directory of the first file: the project's name, if nothing else gives one.
    pub directory: Option<String>,
    /// Active profiles, besides those of `COMPOSE_PROFILES`.
    pub profiles: Vec<String>,
}

/// An input file.
#[derive(Clone, Debug)]
pub struct Source {
    /// The name that diagnostics show; `-` for standard input.
    pub name: String,
    /// The file's content.
    pub text: String,
}

/// A valid stack, with its notices.
#[derive(Clone, Debug)]
pub struct ParsedStack {
    /// The model.
    pub stack: Stack,
    /// Settings that are ignored or may not do what the user expects.
    pub notices: Vec<Diagnostic>,
}

/// All errors and notices of an invalid stack, sorted by location.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problems(pub Vec<Diagnostic>);

impl fmt::Display for Problems {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, diagnostic) in self.0.iter().enumerate() {
            write!(f, "{}{diagnostic}", if at == 0 { "" } else { "\n" })?;
        }
        Ok(())
    }
}

impl std::error::Error for Problems {}

/// Parses, merges and validates the files of a stack.
///
/// # Errors
/// The stack is invalid. Every diagnostic is returned.
pub fn read(request: &Request) -> Result<ParsedStack, Problems> {
    let mut findings = Findings::default();
    let stack = read_stack(request, &mut findings);
    let failed = findings.has_errors();
    let order: Vec<&str> =
        request.env_files.iter().chain(&request.files).map(|source| &*source.name).collect();
    let found = findings.into_sorted(&order);
    match stack {
        Some(stack) if !failed => Ok(ParsedStack { stack, notices: found }),
        _ => Err(Problems(found)),
    }
}

fn read_stack(request: &Request, findings: &mut Findings) -> Option<Stack> {
    let mut variables = Variables::new();
    for source in &request.env_files {
        let file: Arc<str> = source.name.as_str().into();
        dotenv::read(&file, &source.text, &request.environment, &mut variables, findings);
    }
    variables.extend(request.environment.clone());

    let mut documents = Vec::new();
    for source in &request.files {
        let file: Arc<str> = source.name.as_str().into();
        documents.extend(parse::parse(&file, &source.text, findings));
    }
    documents.retain(|root| is_compose(root, findings));
    let project = project::name(request, &mut documents, &variables, findings);
    if let Some(project) = &project {
        variables.insert("COMPOSE_PROJECT_NAME".into(), project.clone());
    }
    let root = lay_over(documents, &variables, findings)?;
    // What follows is checked all the same when the name is bad.
    let project = project.unwrap_or_else(|| "project".into());
    model(project, &root, &variables, request, findings)
}

/// One tree of all documents, with its lists of labels and networks turned into mappings.
fn lay_over(documents: Vec<Node>, variables: &Variables, findings: &mut Findings) -> Option<Map> {
    let mut whole: Option<Node> = None;
    for mut document in documents {
        interpolate::document(&mut document, variables, findings);
        normalise(&mut document, findings);
        match &mut whole {
            None => whole = Some(document),
            Some(whole) => merge::lay(whole, document, &mut Vec::new()),
        }
    }
    let Some(mut whole) = whole else {
        if !findings.has_errors() {
            findings.error_anywhere("no Compose file was given, or all files are empty");
        }
        return None;
    };
    merge::settle(&mut whole);
    if let Some(services) =
        whole.map_mut().and_then(|m| m.get_mut("services")).and_then(Node::map_mut)
    {
        for (node, failure) in merge::extend(services) {
            match failure {
                Failure::Circle(name) => {
                    findings.error(
                        &node.place,
                        format!("`extends` forms a cycle through service `{name}`"),
                    );
                }
                Failure::Unknown(name) => {
                    let known = services.entries.iter().map(|entry| entry.key.as_str());
                    findings
                        .error(&node.place, format!("`extends` refers to unknown service `{name}`"))
                        .maybe_hint(diagnostic::suggest(&name, known));
                }
            }
        }
    }
    keys::FILE.check("the Compose file", &whole, findings).cloned()
}

fn model(
    project: String,
    root: &Map,
    variables: &Variables,
    request: &Request,
    findings: &mut Findings,
) -> Option<Stack> {
    let mut claims = Claims::default();
    let mut networks = BTreeMap::new();
    let mut foreign = BTreeSet::new();
    for entry in section(root, "networks", findings) {
        match network::read(&project, entry, findings) {
            Some(NetworkDeclaration::Ours(mut network, subnets)) => {
                claims.network(&entry.key, &mut network, &entry.place, subnets);
                networks.insert(entry.key.clone(), *network);
            }
            Some(NetworkDeclaration::Foreign) => _ = foreign.insert(entry.key.clone()),
            // Known, so that services on it are not told that it is unknown.
            None => {
                networks.insert(entry.key.clone(), network::undeclared_default(&project));
            }
        }
    }
    let declared_default = networks.contains_key("default");
    if !declared_default && !foreign.contains("default") {
        networks.insert("default".into(), network::undeclared_default(&project));
    }
    let profiles = profiles(variables, request);
    let (mut services, mut containers) = (BTreeMap::new(), BTreeSet::new());
    let mut reader = service::Reader {
        project: &project,
        networks: &networks,
        foreign: &foreign,
        profiles: &profiles,
        volumes: root.get("volumes").and_then(Node::map),
        claims: &mut claims,
        findings,
    };
    for entry in section(root, "services", reader.findings) {
        if let Some(service) = reader.read(entry) {
            let has = |key: &str| entry.node.map().is_some_and(|map| map.get(key).is_some());
            if has("image") || has("build") {
                containers.insert(entry.key.clone());
            }
            services.insert(entry.key.clone(), service);
        }
    }
    let known: Vec<&str> = section(root, "services", &mut Findings::default())
        .iter()
        .map(|entry| entry.key.as_str())
        .collect();
    claims.check(&networks, &known, &mut services, findings);
    let used = services.values().any(|s| s.networks.contains_key("default"));
    if !declared_default && !used {
        networks.remove("default");
    }
    for service in services.values_mut() {
        let on = std::mem::take(&mut service.networks).into_iter();
        service.networks = on.map(|(key, on)| (networks[&key].request.name.clone(), on)).collect();
    }
    let is_empty =
        known.is_empty() && section(root, "networks", &mut Findings::default()).is_empty();
    if is_empty && !findings.has_errors() {
        findings.error_anywhere("the Compose files define no services and no networks");
    }
    Some(Stack { project, networks, services, containers })
}

fn section<'a>(root: &'a Map, key: &str, findings: &mut Findings) -> &'a [node::Entry] {
    let Some(node) = root.get(key).filter(|node| !node.is_null()) else { return &[] };
    let Some(map) = node.map() else {
        findings
            .error(&node.place, format!("`{key}` must be a mapping, not {}", node.kind().name()));
        return &[];
    };
    &map.entries
}

fn profiles(variables: &Variables, request: &Request) -> Vec<String> {
    let listed = variables.get("COMPOSE_PROFILES").map(String::as_str).unwrap_or_default();
    let listed = listed.split(',').map(str::trim).filter(|p| !p.is_empty()).map(str::to_owned);
    request.profiles.iter().cloned().chain(listed).collect()
}

fn is_compose(root: &Node, findings: &mut Findings) -> bool {
    match root.value {
        Value::Map(_) => true,
        _ if root.is_null() => false,
        _ => {
            let message = format!("a Compose file must be a mapping, not {}", root.kind().name());
            findings.error(&root.place, message);
            false
        }
    }
}

fn normalise(root: &mut Node, findings: &mut Findings) {
    let Some(root) = root.map_mut() else { return };
    let labels = |owner: &mut Node, findings: &mut Findings| {
        if let Some(labels) = owner.map_mut().and_then(|m| m.get_mut("labels")) {
            merge::list_to_map(labels, "a label", findings, select::split_label);
        }
    };
    let mut children = |key: &str, each: &mut dyn FnMut(&mut Node)| {
        let entries = root.get_mut(key).and_then(Node::map_mut).map(|m| &mut m.entries);
        entries.into_iter().flatten().for_each(|entry| each(&mut entry.node));
    };
    children("networks", &mut |network| labels(network, findings));
    children("services", &mut |service| {
        labels(service, findings);
        let Some(map) = service.map_mut() else { return };
        if let Some(deploy) = map.get_mut("deploy") {
            labels(deploy, findings);
        }
        if let Some(networks) = map.get_mut("networks") {
            merge::list_to_map(networks, "a network", findings, |name| (name, None));
        }
    });
}
