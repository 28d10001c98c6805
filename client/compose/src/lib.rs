#![doc = include_str!("../README.md")]

mod address_space;
mod addresses;
mod advice;
mod allow_from;
mod attachments;
mod availability;
mod checks;
mod closed_ports;
mod cluster_checks;
mod containers;
mod credentials;
mod deploy;
mod diagnostic;
mod disclosure;
mod document;
mod dotenv;
mod driver_options;
mod duration;
mod env_file;
mod exposure;
mod extends;
mod external_files;
mod external_networks;
mod extra_hosts;
mod fields;
mod files;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod health;
mod include;
mod interpolate;
mod keys;
mod label_file;
mod lenient;
mod lifecycle;
mod limits;
mod links;
mod lists;
mod merge;
mod model;
mod mounts;
mod network;
mod node;
mod parse;
mod ports;
mod print;
mod profiles;
mod project;
mod proxies;
mod published;
#[cfg(test)]
mod reference;
mod replicas;
mod restrictions;
mod scalars;
#[cfg(test)]
mod schema;
mod select;
mod service;
mod swarm;
pub mod swarm_api;
mod template;
mod unused;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};

pub use api::types::Dialect;
pub use availability::Failover;
pub use closed_ports::{CLOSED_PORTS_LABEL, closed_targets};
pub use containers::Startup;
pub use deploy::{Attribute, Constraint, Deploy, DockerSocket, OnFailure, Update};
pub use diagnostic::{Diagnostic, Place, Severity};
pub use document::Document;
pub use driver_options::{MAX_MTU, MIN_MTU, MTU_OPTION, swarm_mtu};
pub use duration::parse as parse_duration;
pub use env_file::{EnvFile, Environment, check_env_files};
pub use external_files::MissingExternal;
pub use external_networks::Requirement;
pub use files::{FileKind, Loader, clean_path};
pub use interpolate::Interpolation;
pub use lifecycle::Lifecycle;
pub use limits::MAX_FILE_BYTES;
pub use model::{Network, Stack};
pub use mounts::is_system_path;
pub use ports::parse_port;
pub use proxies::{LabelReader, Program, Proxies, SocketMount, TraefikConfig, constraint_labels};

use checks::Claims;
use diagnostic::Findings;
use files::{Files, NoFiles};
use include::Project;
use interpolate::Variables;
use network::NetworkDeclaration;
use node::{Map, Node};

/// The inputs of [`read`]. Later files override earlier ones.
#[derive(Clone, Debug, Default)]
pub struct Request {
    /// Compose files.
    pub files: Vec<Source>,
    /// `.env` files; later ones win.
    pub env_files: Vec<Source>,
    /// The project directory's `.env`, if another `.env` was read first to find the project.
    /// `env_files` win over it.
    pub project_env_file: Option<Source>,
    /// The environment; it wins over `.env` files.
    pub environment: BTreeMap<String, String>,
    /// `-p`: the project's name.
    pub project: Option<String>,
    /// Name of the project directory: the project's name, if nothing else gives one.
    pub directory: Option<String>,
    /// `--profile`: the active profiles. If it is empty, `COMPOSE_PROFILES` lists them.
    pub profiles: Vec<String>,
    /// Whose rules apply: those of Docker Compose, or those of `docker stack deploy`.
    pub dialect: Dialect,
    /// The absolute base of the relative paths in Swarm files.
    pub base: PathBuf,
    /// The absolute directory that has a file for each external secret and config.
    pub secrets_dir: Option<PathBuf>,
    /// Whether unenforced restrictions and credentials in labels are only notices. It is for the
    /// commands that deploy nothing.
    pub lenient: bool,
}

impl Request {
    /// The value of each variable in the environment and the `.env` files. Invalid lines are
    /// skipped; [`read`] reports them.
    pub fn variables(&self) -> BTreeMap<String, String> {
        self.read_variables(&mut Findings::default())
    }

    /// The project name, if it is valid.
    pub fn project_name(&self) -> Option<String> {
        let findings = &mut Findings::default();
        let variables = self.read_variables(findings);
        project::name(self, &mut self.documents(findings), &variables, findings)
    }

    /// The profiles that are enabled.
    pub fn active_profiles(&self) -> Vec<String> {
        profiles::active(&self.profiles, &self.variables())
    }

    fn read_variables(&self, findings: &mut Findings) -> Variables {
        let variables = files::variables(&self.env_files, &self.environment, findings);
        files::variables(self.project_env_file.as_slice(), &variables, findings)
    }

    fn documents(&self, findings: &mut Findings) -> Vec<Node> {
        self.files.iter().flat_map(|source| files::documents(source, findings)).collect()
    }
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

/// Like [`read_with`], for a stack that refers to no other files.
///
/// # Errors
/// The stack is invalid. Every diagnostic is returned.
pub fn read(request: &Request) -> Result<ParsedStack, Problems> {
    read_with(request, &mut NoFiles)
}

/// Parses, merges and validates the files of a stack. `loader` reads the files that they refer to.
///
/// # Errors
/// The stack is invalid. Every diagnostic is returned.
pub fn read_with(request: &Request, loader: &mut dyn Loader) -> Result<ParsedStack, Problems> {
    let (stack, notices) = diagnosed(request, loader, |files| read_stack(request, files))?;
    Ok(ParsedStack { stack, notices })
}

/// Merges Swarm files into one, as `docker stack config` does. Returns its text and the notices.
///
/// # Errors
/// A file is invalid. Every diagnostic is returned.
pub fn merge_swarm_files(
    request: &Request,
    interpolation: Interpolation,
    loader: &mut dyn Loader,
) -> Result<(String, Vec<Diagnostic>), Problems> {
    diagnosed(request, loader, |files| {
        Some(print::yaml(&swarm::merged(request, interpolation, files)?, interpolation))
    })
}

/// Returns the result of `read` with its notices, unless it has reported an error.
fn diagnosed<T>(
    request: &Request,
    loader: &mut dyn Loader,
    read: impl FnOnce(&mut Files<'_>) -> Option<T>,
) -> Result<(T, Vec<Diagnostic>), Problems> {
    let mut findings = Findings::default();
    findings.dialect = request.dialect;
    findings.is_lenient = request.lenient;
    let mut files = Files::new(loader, &mut findings);
    let result = read(&mut files);
    let loaded = files.names;
    let failed = findings.has_errors();
    let given = request.env_files.iter().chain(&request.project_env_file).chain(&request.files);
    let order: Vec<&str> = given.map(|source| &source.name).chain(&loaded).map(|n| &**n).collect();
    let found = findings.into_sorted(&order);
    match result {
        Some(result) if !failed => Ok((result, found)),
        _ => Err(Problems(found)),
    }
}

/// Returns the stack that `document` was taken from, without its env files and label readers.
///
/// # Errors
/// The document is invalid.
pub fn read_document(
    document: &Document,
    project: &str,
    dialect: Dialect,
) -> Result<Stack, Problems> {
    let root = document.to_map();
    let mut findings = Findings::default();
    findings.is_lenient = true;
    let request = Request { dialect, ..Request::default() };
    match model(project.to_owned(), &root, &Variables::new(), &request, &mut findings) {
        Some(mut stack) if !findings.has_errors() => {
            stack.startup.document = document.clone();
            Ok(stack)
        }
        _ => Err(Problems(findings.into_sorted(&[]))),
    }
}

fn read_stack(request: &Request, files: &mut Files<'_>) -> Option<Stack> {
    let (project, mut root, variables) = match request.dialect {
        Dialect::Compose => load_compose(request, files)?,
        Dialect::Swarm => {
            let (project, root) = swarm::load(request, files)?;
            (project, root, request.environment.clone())
        }
    };
    let requirements = if request.lenient {
        Vec::new()
    } else {
        external_networks::requirements(&root, files.findings)
    };
    if request.dialect == Dialect::Swarm {
        swarm::convert(&mut root, request, files.findings);
    }
    credentials::mark(&mut root, files.findings);
    let profiles = profiles::active(&request.profiles, &variables);
    let (errors, missing) =
        external_files::resolve(&mut root, &profiles, request.secrets_dir.as_deref(), files);
    let mut stack = model(project, root.map()?, &variables, request, files.findings)?;
    stack.startup.deploy_errors.extend(errors);
    stack.startup.missing_externals = missing;
    stack.startup.requirements = requirements;
    stack.startup.proxies.readers = proxies::readers(root.map()?, &profiles, &variables, files);
    stack.startup.environments = env_file::list(root.map()?, &profiles, &variables, files);
    disclosure::withhold_checks(&mut stack, root.map()?, files.findings);
    stack.startup.document = Document::new(root, &profiles);
    disclosure::warn(&stack, files.findings);
    Some(stack)
}

/// Returns the project's name, its merged document and its variables.
fn load_compose(request: &Request, files: &mut Files<'_>) -> Option<(String, Node, Variables)> {
    let mut variables = request.read_variables(files.findings);
    let mut documents = request.documents(files.findings);
    let project = project::name(request, &mut documents, &variables, files.findings);
    if let Some(project) = &project {
        variables.insert("COMPOSE_PROJECT_NAME".into(), project.clone());
    }
    let root = Project { directory: Path::new(""), variables: &variables, parents: &[] };
    let Some(mut root) = root.load(documents, files) else {
        if !files.findings.has_errors() {
            files.findings.error_anywhere("no Compose file was given, or all files are empty");
        }
        return None;
    };
    let profiles = profiles::active(&request.profiles, &variables);
    label_file::read(&mut root, &profiles, files);
    if files.is_incomplete() {
        return None;
    }
    // Use a placeholder for an invalid name, so that the rest is still checked.
    Some((project.unwrap_or_else(|| "project".into()), root, variables))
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
    let profiles = profiles::active(&request.profiles, variables);
    let unused = unused::networks(root, &profiles);
    let mut unused_networks = BTreeSet::new();
    // Used networks claim their names and subnets first.
    let mut declared: Vec<_> = section(root, "networks", findings).iter().collect();
    declared.sort_by_key(|entry| unused.contains(entry.key.as_str()));
    for entry in declared {
        let is_unused = unused.contains(entry.key.as_str());
        let mut declare = |findings: &mut Findings| {
            let mut read = network::read(&project, entry, findings);
            if let Some(NetworkDeclaration::Ours(network, subnets)) = &mut read {
                claims.network(
                    &entry.key,
                    network,
                    &entry.place,
                    std::mem::take(subnets),
                    findings,
                );
            }
            read
        };
        let read = if is_unused {
            findings.tolerating(unused::SKIPPED, declare)
        } else {
            Some(declare(findings))
        };
        let Some(read) = read else { continue };
        match read {
            Some(NetworkDeclaration::Ours(network, _)) => {
                if is_unused {
                    unused_networks.insert(entry.key.clone());
                }
                networks.insert(entry.key.clone(), *network);
            }
            Some(NetworkDeclaration::Foreign) => _ = foreign.insert(entry.key.clone()),
            // Register the invalid network, so that its services do not also report it as unknown.
            None => {
                networks.insert(entry.key.clone(), network::undeclared_default(&project));
            }
        }
    }
    let declared_default = networks.contains_key("default");
    if !declared_default && !foreign.contains("default") {
        networks.insert("default".into(), network::undeclared_default(&project));
    }
    let mut services = BTreeMap::new();
    let mut containers = BTreeSet::new();
    let engine_published = exposure::engine_published(root, &foreign);
    let mut closed_ports = BTreeMap::new();
    let mut reader = service::Reader {
        project: &project,
        dialect: request.dialect,
        networks: &networks,
        foreign: &foreign,
        engine_published: &engine_published,
        profiles: &profiles,
        claims: &mut claims,
        closed_ports: &mut closed_ports,
        findings,
    };
    for entry in section(root, "services", reader.findings) {
        if let Some(mut service) = reader.read(entry) {
            if let Some(ports) = reader.closed_ports.get(&entry.key) {
                closed_ports::record(&mut service, ports);
            }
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
    let startup = Startup {
        unused_networks,
        closed_ports,
        engine_published,
        dialect: request.dialect,
        ..Startup::default()
    };
    let mut stack = Stack { project, networks, services, containers, startup };
    containers::complete(&mut stack, root, &profiles, findings);
    credentials::withhold(&mut stack, root, findings);
    Some(stack)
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
