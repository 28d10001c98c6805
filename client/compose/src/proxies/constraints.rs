//! Finds the labels that Traefik's constraints and default rules read.
//!
//! These settings have many spellings: flags, variables, YAML, TOML and shell scripts. The
//! expressions are the same in all of them, so this searches the text and parses none of them.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use crate::files::Files;
use crate::interpolate::Variables;
use crate::mounts::{self, items, word};
use crate::node::{Map, Node, Value};

/// The labels that the settings of `service` name. `root` is the whole Compose file.
pub(super) fn labels(
    service: &Map,
    root: &Map,
    variables: &Variables,
    files: &mut Files<'_>,
) -> BTreeSet<String> {
    let scalars_of = |key| service.get(key).map(scalars).unwrap_or_default();
    let arguments: Vec<_> = ["entrypoint", "command"].into_iter().flat_map(scalars_of).collect();
    let arguments: Vec<_> = arguments.into_iter().filter_map(Node::scalar).collect();
    let environment = scalars_of("environment").into_iter().filter_map(Node::scalar);
    let mut texts: Vec<_> = arguments.iter().copied().chain(environment).collect();

    // A variable without a value comes from the environment of Compose.
    let entries = service.get("environment").and_then(Node::map).into_iter();
    let unset = entries.flat_map(|map| &map.entries).filter(|entry| entry.node.is_null());
    let listed = items(service, "environment").iter().filter_map(Node::scalar);
    let mut inherited: Vec<_> = unset.map(|entry| entry.key.as_str()).chain(listed).collect();

    let mut paths: Vec<(PathBuf, &Node)> = Vec::new();
    let mut named = scalars_of("env_file");
    for kind in ["configs", "secrets"] {
        let definitions = items(service, kind).iter().filter_map(|item| {
            let name = item.scalar().or_else(|| word(item.map()?, "source"))?;
            root.get(kind)?.map()?.get(name)?.map()
        });
        for definition in definitions {
            texts.extend(word(definition, "content"));
            inherited.extend(word(definition, "environment"));
            named.extend(definition.get("file"));
        }
    }
    paths.extend(named.into_iter().filter_map(|node| Some((node.scalar()?.into(), node))));
    for mount in items(service, "volumes") {
        paths.extend(mounted_files(mount, &arguments).into_iter().map(|path| (path, mount)));
    }
    texts.extend(inherited.into_iter().filter_map(|name| Some(variables.get(name)?.as_str())));

    let mut labels: BTreeSet<_> = texts.into_iter().flat_map(in_text).collect();
    for (path, node) in paths {
        let at_home = variables.get("HOME").zip(path.strip_prefix("~").ok());
        let path = at_home.map_or_else(|| path.clone(), |(home, rest)| Path::new(home).join(rest));
        labels.extend(files.peek(&path, &node.place).iter().flat_map(|text| in_text(text)));
    }
    labels
}

/// The host paths in a bind mount that may hold Traefik's static configuration.
fn mounted_files(mount: &Node, arguments: &[&str]) -> Vec<PathBuf> {
    let is_config = |path: &&str| {
        let extension = path.rsplit_once('.').map_or("", |(_, extension)| extension);
        ["yml", "yaml", "toml", "sh"].iter().any(|known| extension.eq_ignore_ascii_case(known))
    };
    let Some((source, target)) = mounts::bind(mount) else { return Vec::new() };
    if is_config(&target) {
        return vec![source.into()];
    }
    let words = arguments.iter().flat_map(|text| text.split([' ', '\n', '=', '"', '\'']));
    let stated = words.filter(is_config).map(|path| Path::new("/").join(path));
    let defaults = ["yml", "yaml", "toml"].into_iter().flat_map(|extension| {
        [target, "/etc/traefik"].map(|at| Path::new(at).join("traefik").with_extension(extension))
    });
    let paths: BTreeSet<_> = stated.chain(defaults).collect();
    paths
        .iter()
        .filter_map(|path| Some(Path::new(source).join(path.strip_prefix(target).ok()?)))
        .collect()
}

/// The labels in `Label(…)` and `LabelRegex(…)`, and those that a template takes from `.Labels`.
pub fn in_text(text: &str) -> Vec<String> {
    let lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
    let text = lines.collect::<Vec<_>>().join(" ");
    // Shells, YAML and TOML each add their own quotes and escapes.
    let is_quoting = |c: char| c.is_whitespace() || "`\"'\\".contains(c);
    let lower = text.to_ascii_lowercase();
    let found = lower.match_indices("label").filter_map(|(at, name)| {
        let rest = &lower[at + name.len()..];
        let call = rest.strip_prefix("regex").unwrap_or(rest).trim_start().strip_prefix('(');
        let map = rest.strip_prefix('s').filter(|_| lower[..at].ends_with('.'));
        let (rest, is_field) = match map.and_then(|map| map.strip_prefix('.')) {
            // `.labels.` is also a part of the flags for metrics.
            Some(field) if text[at..].starts_with("Labels") => (field, true),
            _ => (call.or(map)?, false),
        };
        let start = rest.trim_start_matches(is_quoting);
        let is_quoted = rest[..rest.len() - start.len()].contains(['`', '"']);
        let start = &text[text.len() - start.len()..];
        let is_part = |c: char| c.is_alphanumeric() || c == '_' || !is_field && "./-:@".contains(c);
        let label = start.split(|c| !is_part(c)).next().filter(|label| !label.is_empty())?;
        (is_quoted || is_field || call.is_some()).then(|| label.to_owned())
    });
    found.collect()
}

/// All scalar values in `node`.
fn scalars(node: &Node) -> Vec<&Node> {
    match &node.value {
        Value::Scalar(_) => vec![node],
        Value::List(items) => items.iter().flat_map(scalars).collect(),
        Value::Map(map) => map.entries.iter().flat_map(|entry| scalars(&entry.node)).collect(),
    }
}

#[cfg(test)]
mod tests {
    use std::io::{self, ErrorKind};

    use super::*;
    use crate::{FileKind, Loader, Request, Source, read_with};

    struct Disk;

    impl Loader for Disk {
        fn load(&mut self, path: &Path, _: FileKind) -> io::Result<Source> {
            let name = path.display().to_string();
            let text = match name.as_str() {
                "conf/traefik.yml" | "/root/static.yaml" => {
                    "# Label(`old`,`x`)\nproviders: {docker: {constraints: \"!Label(\\\"tier\\\",`x`)\"}}"
                }
                "other/main.toml" => "[providers.docker]\nconstraints = '!Label(`tier`,`x`)'",
                "edge/proxy.env" => "TRAEFIK_PROVIDERS_DOCKER_CONSTRAINTS='Label(`tier`,`x`)'",
                "edge/base.yaml" => "services: {base: {env_file: proxy.env}}",
                _ => return Err(ErrorKind::NotFound.into()),
            };
            Ok(Source { name, text: text.into() })
        }
    }

    fn labels_of(settings: &str) -> Vec<String> {
        let text = format!(
            "name: shop
configs: {{file: {{file: conf/traefik.yml}}, inline: {{content: 'Label(`tier`,`x`)'}}}}
services:
  edge:
    image: traefik
    {settings}"
        );
        let environment = [("HOME", "/root"), ("RULE", "!Label(`tier`,`x`)")];
        let request = Request {
            files: vec![Source { name: "f".into(), text }],
            environment: environment.map(|(name, value)| (name.into(), value.into())).into(),
            ..Request::default()
        };
        let stack = read_with(&request, &mut Disk).expect(settings).stack;
        stack.startup.proxies.readers.into_values().flat_map(|reader| reader.labels).collect()
    }

    #[test]
    fn constraint_is_found_in_every_spelling() {
        for settings in [
            "command: ['--providers.docker.constraints=!Label(`tier`,`x`)']",
            "command: [--Providers.Docker.Constraints, '!LabelRegex( \"tier\", `x`)']",
            "command: --providers.swarm.constraints=\"!Label(\\`tier\\`,\\`x\\`)\"",
            "command: --providers.docker.constraints=!Label(\"tier\",\"x\")",
            "entrypoint: [sh, -c, 'traefik --providers.docker.constraints=\"${RULE}\"']",
            "environment: {TRAEFIK_PROVIDERS_DOCKER_CONSTRAINTS: '!Label(`tier`,`x`)'}",
            "environment: ['traefik_providers_docker_constraints=!label(`tier`,`x`)']",
            "environment: [RULE]",
            "environment: {RULE: }",
            "env_file: [{path: edge/proxy.env, required: false}]",
            "extends: {file: edge/base.yaml, service: base}",
            "volumes: ['./conf/traefik.yml:/traefik.yml:ro']",
            "volumes: ['~/static.yaml:/etc/traefik/traefik.yaml']",
            "volumes: [{type: bind, source: ./conf, target: /etc/traefik/}]",
            "volumes: ['./other:/c']\n    command: --configFile=/c/main.toml",
            "configs: [file]",
            "configs: [{source: inline, target: /traefik.yml}]",
            "command: ['--providers.docker.defaultRule=Host(`{{ index .Labels \"tier\" }}.x`)']",
            "command: ['--providers.docker.defaultRule=Host(`{{ .Labels.tier }}.x`)']",
        ] {
            assert_eq!(labels_of(settings), ["tier"], "{settings}");
        }
    }

    #[test]
    fn labels_keep_their_case_and_other_text_names_none() {
        let both = "command: ['--providers.docker.constraints=Label(`A.b/c`,`x`)||Label(`é`,`y`)']";
        assert_eq!(labels_of(both), ["A.b/c", "é"]);
        let none = "command: [--metrics.labels.team=x, --addRoutersLabels, label]
    volumes: ['./missing.yml:/traefik.yml', 'conf:/etc/traefik']";
        assert!(labels_of(none).is_empty());
    }
}
