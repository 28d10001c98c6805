//! Expands the short syntax of one Swarm file, and makes its paths absolute.

use std::path::Path;

use api::types::{PortRequest, Published};

use super::environment;
use crate::diagnostic::Place;
use crate::files::{Files, clean_path};
use crate::interpolate::{Interpolation, Variables};
use crate::merge::{child, list_to_map, values};
use crate::node::{Entry, Node, Value};
use crate::ports;

/// The context of a file that has passed the schema.
pub(super) struct Expander<'a, 'f> {
    /// The absolute base of relative paths.
    pub(super) directory: &'a Path,
    pub(super) variables: &'a Variables,
    pub(super) interpolation: Interpolation,
    pub(super) files: &'a mut Files<'f>,
}

impl Expander<'_, '_> {
    pub(super) fn document(&mut self, root: &mut Node) {
        values(child(root, "services")).for_each(|service| self.service(service));
        for section in ["networks", "volumes", "secrets", "configs"] {
            for definition in child(root, section).into_iter().flat_map(Node::entries_mut) {
                self.definition(definition);
            }
        }
    }

    fn service(&mut self, service: &mut Node) {
        environment::resolve(service, self.variables, self.interpolation, self.files);
        for Entry { key, node, .. } in service.entries_mut() {
            match key.as_str() {
                "command" | "entrypoint" => self.command(node),
                "dns" | "dns_search" | "tmpfs" => wrap_in_list(node, None),
                "extra_hosts" => self.extra_hosts(node),
                "healthcheck" => {
                    if let Some(test) = child(node, "test") {
                        wrap_in_list(test, Some("CMD-SHELL"));
                    }
                }
                "networks" => {
                    list_to_map(node, "a network", self.files.findings, |name| (name, None))
                }
                "ports" => self.expand_items(node, Self::port),
                "secrets" | "configs" => self.expand_items(node, |_, source, place| {
                    let mut grant = Node::mapping(place.clone());
                    grant.set_text("source", source);
                    vec![grant]
                }),
                "volumes" => {
                    self.expand_items(node, Self::mount);
                    node.items_mut().iter_mut().for_each(|mount| self.bind_source(mount));
                }
                _ => {}
            }
        }
    }

    /// The text of a scalar, unless its meaning depends on variables that are not replaced.
    fn final_text<'n>(&self, node: &'n Node) -> Option<&'n str> {
        node.scalar()
            .filter(|text| self.interpolation == Interpolation::Apply || !text.contains('$'))
    }

    /// Replaces each string of a list by the entries that it stands for.
    fn expand_items(&mut self, list: &mut Node, expand: fn(&mut Self, &str, &Place) -> Vec<Node>) {
        let items = list.items().iter().flat_map(|item| match self.final_text(item) {
            Some(text) => expand(self, text, &item.place),
            None => vec![item.clone()],
        });
        list.value = Value::List(items.collect());
    }

    fn command(&mut self, node: &mut Node) {
        let Some(text) = self.final_text(node) else { return };
        let place = &node.place;
        let mut words = Vec::new();
        let mut characters = text.chars();
        while let Some(word) = next_word(&mut characters) {
            let Ok(word) = word else {
                self.files
                    .findings
                    .error(place, "the command ends inside quotes or after a backslash")
                    .hint("close the quotes, or write the command as a list");
                return;
            };
            let word = Node::text(place.clone(), word);
            if !self.files.reserve(&word, place) {
                return;
            }
            words.push(word);
        }
        node.value = Value::List(words);
    }

    /// Rewrites all forms as a list of `HOST:ADDRESS`.
    fn extra_hosts(&mut self, node: &mut Node) {
        if let Some(map) = node.map() {
            let entries = map.entries.iter().filter(|entry| !entry.node.is_null()).map(|entry| {
                let address = entry.node.scalar().unwrap_or_default();
                Node::text(entry.place.clone(), format!("{}={address}", entry.key))
            });
            node.value = Value::List(entries.collect());
        }
        self.expand_items(node, |expander, text, place| {
            let Some((host, address)) = text.split_once('=').or(text.split_once(':')) else {
                let message = "a host without an address is ignored, as in Swarm";
                expander.files.findings.notice(place, message).hint("write `HOST:ADDRESS`");
                return Vec::new();
            };
            vec![Node::text(place.clone(), format!("{host}:{}", address.trim_matches(['[', ']'])))]
        });
    }

    /// One entry for each port. Swarm publishes all of a range that has a single target.
    fn port(&mut self, text: &str, place: &Place) -> Vec<Node> {
        let Some(port) = ports::checked_short(text, place, self.files.findings) else {
            return Vec::new();
        };
        let PortRequest { target, published, count, protocol, host_ip, .. } = port;
        let host_ip = host_ip.filter(|address| !address.is_unspecified());
        if host_ip.is_some() {
            self.files
                .findings
                .notice(place, "this port is published only on its address, which Swarm ignores")
                .hint("remove the address to publish it on all addresses");
        }
        let count = match published {
            Published::OneOf(first, last) => last - first + 1,
            _ => count,
        };
        let entries = (0..count).map(|offset| {
            let (target, published) = match published {
                Published::Dynamic => (target + offset, None),
                Published::Fixed(first) => (target + offset, Some(first + offset)),
                Published::OneOf(first, _) => (target, Some(first + offset)),
            };
            let mut entry = Node::mapping(place.clone());
            entry.set_text("mode", "ingress");
            entry.set_plain("target", target);
            published.into_iter().for_each(|port| entry.set_plain("published", port));
            entry.set_text("protocol", protocol);
            host_ip.into_iter().for_each(|address| entry.set_text("host_ip", address));
            entry
        });
        entries.take_while(|entry| self.files.reserve(entry, place)).collect()
    }

    /// Parses `[SOURCE:]TARGET[:OPTIONS]`.
    fn mount(&mut self, text: &str, place: &Place) -> Vec<Node> {
        let findings = &mut *self.files.findings;
        let parts: Vec<_> = text.splitn(4, ':').collect();
        if matches!(text.as_bytes(), [letter, b':', ..] if letter.is_ascii_alphabetic()) {
            findings
                .error(place, "Swarm reads a single letter before `:` as a Windows drive")
                .hint("use a Linux path, or a longer name for the volume");
            return Vec::new();
        }
        if parts.len() > 3 || parts.contains(&"") {
            findings
                .error(place, "the mount has an empty part, or too many colons")
                .hint("write `[SOURCE:]TARGET[:OPTIONS]`, and check that its variables are set");
            return Vec::new();
        }
        let mut mount = Node::mapping(place.clone());
        let is_bind = parts.len() > 1 && text.starts_with(['.', '/', '~']);
        mount.set_text("type", if is_bind { "bind" } else { "volume" });
        if parts.len() > 1 {
            mount.set_text("source", parts[0]);
        }
        mount.set_text("target", parts.get(1).unwrap_or(&text));
        for option in parts.get(2).into_iter().flat_map(|options| options.split(',')) {
            match option {
                "ro" | "rw" => mount.set_plain("read_only", option == "ro"),
                "nocopy" => mount.section("volume").set_plain("nocopy", true),
                "private" | "rprivate" | "shared" | "rshared" | "slave" | "rslave" => {
                    mount.section("bind").set_text("propagation", option);
                }
                "z" | "Z" | "cached" | "consistent" | "delegated" | "dev" | "exec" | "suid" => {
                    findings
                        .notice(place, format!("mount option `{option}` is ignored, as in Swarm"));
                }
                // It may be a restriction, such as `noexec` or a misspelt `ro`.
                _ => {
                    findings
                        .strict_error(
                            place,
                            format!("mount option `{option}` would have no effect"),
                        )
                        .hint("remove it; a read-only mount has `ro`");
                }
            }
        }
        vec![mount]
    }

    fn bind_source(&mut self, mount: &mut Node) {
        let is_bind = mount.word("type") == Some("bind");
        let Some(source) = child(mount, "source").filter(|_| is_bind) else { return };
        let Some(path) = self.final_text(source) else { return };
        if let Some((home, rest)) = self.variables.get("HOME").zip(path.strip_prefix('~')) {
            *source = Node::text(source.place.clone(), format!("{home}{rest}"));
        } else if !path.starts_with('/') {
            self.files
                .findings
                .notice(&source.place, "a relative bind mount needs the same absolute path on the service's hosts, as in Swarm")
                .hint("use `configs` for a file that should be copied to them");
        }
        self.make_absolute(source);
    }

    fn make_absolute(&self, node: &mut Node) {
        if let Some(path) = self.final_text(node).filter(|path| !path.starts_with('/')) {
            let path = clean_path(&self.directory.join(path));
            *node = Node::text(node.place.clone(), path.to_string_lossy().into_owned());
        }
    }

    /// Makes a definition a mapping, and gives an external one `name` and `external: true`.
    fn definition(&mut self, Entry { key, place, node }: &mut Entry) {
        if node.is_null() {
            *node = Node::mapping(place.clone());
        }
        if let Some(external) = node.get("external").filter(|external| external.map().is_some()) {
            if let Some(name) = external.get("name").cloned() {
                if node.get("name").is_some() {
                    let message = "`external.name` conflicts with `name`";
                    self.files.findings.error(&name.place, message).hint("write `external: true`");
                }
                node.set("name", name);
            }
            node.set_plain("external", true);
        }
        if node.is_true("external") && node.get("name").is_none() {
            node.set_text("name", key);
        }
        child(node, "file").into_iter().for_each(|file| self.make_absolute(file));
    }
}

/// Makes a scalar the last item of a list.
fn wrap_in_list(node: &mut Node, first: Option<&str>) {
    if node.scalar().is_some() {
        let first = first.map(|text| Node::text(node.place.clone(), text.to_owned()));
        node.value = Value::List(first.into_iter().chain([node.clone()]).collect());
    }
}

/// A command that ends inside quotes or after a backslash.
struct Unfinished;

/// Reads the next word of a command. Unlike in Compose, `;`, `&` and `|` are ordinary characters,
/// and `#` starts a comment. Unlike in a shell, a backslash in double quotes escapes anything.
fn next_word(characters: &mut impl Iterator<Item = char>) -> Option<Result<String, Unfinished>> {
    let mut word = None::<String>;
    let mut quote = None;
    while let Some(character) = characters.next() {
        match (quote, character) {
            (None, ' ' | '\t' | '\r' | '\n') if word.is_some() => break,
            (None, ' ' | '\t' | '\r' | '\n') => {}
            (None, '#') if word.is_none() => _ = characters.find(|next| *next == '\n'),
            (None, '"' | '\'') => {
                quote = Some(character);
                word.get_or_insert_default();
            }
            (Some(open), _) if open == character => quote = None,
            (None | Some('"'), '\\') => match characters.next() {
                Some(escaped) => word.get_or_insert_default().push(escaped),
                None => return Some(Err(Unfinished)),
            },
            _ => word.get_or_insert_default().push(character),
        }
    }
    if quote.is_some() { Some(Err(Unfinished)) } else { word.map(Ok) }
}
