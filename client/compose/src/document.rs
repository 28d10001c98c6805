//! A stack's files as one merged and interpolated document, which can be stored and read again.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::credentials::{SECRET_LABELS, is_user_list};
use super::diagnostic::Place;
use super::interpolate::Interpolation;
use super::node::{Entry, Map, Node, Scalar, Value};
use super::{merge, print, profiles};

/// The key of a service that holds [`Document::stack_name`].
pub(super) const STACK_NAME: &str = "x-stack-name";

/// The key of a service that holds [`Document::awaited`].
pub(super) const AWAITS: &str = "x-awaits";

/// The key of a secret or config that holds [`Document::is_from_secrets_dir`].
pub(super) const FROM_SECRETS_DIR: &str = "x-from-secrets-dir";

/// The merged and interpolated files. Its serialized form is part of saved releases. It may contain
/// secrets, so `Debug` omits it.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Document(Members);

/// A mapping, in the order of the file.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Members(Vec<(String, Tree)>);

/// A [`Node`] without its location. JSON's own types would change a scalar such as `1.10`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Tree {
    Plain(String),
    Quoted(String),
    List(Vec<Tree>),
    /// A list from several files, with a number for each item's file. A port replaces the same one
    /// of another file, and its restrictions depend on that.
    Merged(Vec<(usize, Tree)>),
    Map(Members),
}

impl Document {
    /// The top-level sections whose entries services refer to.
    pub const RESOURCES: [&str; 4] = ["networks", "volumes", "secrets", "configs"];

    /// The services that the `active` profiles enable need no profile in the result.
    pub(super) fn new(mut root: Node, active: &[String]) -> Self {
        for service in merge::values(merge::child(&mut root, "services")) {
            if service.map().is_some_and(|map| profiles::is_active(map, active)) {
                merge::take(service, "profiles");
            }
        }
        let Tree::Map(mut sections) = Tree::from_node(root) else { return Self::default() };
        sections.0.retain(|(key, _)| key == "services" || Self::RESOURCES.contains(&key.as_str()));
        Self(sections)
    }

    pub(super) fn to_map(&self) -> Map {
        self.0.to_map(&Place { file: "release".into(), line: 1, column: 1 })
    }

    /// The text from which Docker Compose reads this document.
    pub fn to_yaml(&self) -> String {
        let place = Place { file: "-".into(), line: 1, column: 1 };
        print::yaml(&Node::new(place, Value::Map(self.to_map())), Interpolation::Apply)
    }

    /// The `file` of an entry of `secrets` or `configs`. An external one has its file in the
    /// secrets directory.
    pub fn file(&self, section: &str, key: &str) -> Option<&str> {
        self.0.map(section)?.map(key)?.text("file")
    }

    /// Whether a secret is external, and has its file in the secrets directory. A saved release
    /// may not say.
    pub fn is_from_secrets_dir(&self, key: &str) -> bool {
        let secret = self.0.map("secrets").and_then(|secrets| secrets.map(key));
        secret.is_some_and(|secret| secret.get(FROM_SECRETS_DIR).is_some())
    }

    /// The name that a service's Swarm stack was given. Unlike the project's, it keeps upper case.
    pub fn stack_name(&self, service: &str) -> Option<&str> {
        self.service_text(service, STACK_NAME)
    }

    /// A service's key whose value is text, such as `hostname`.
    pub fn service_text(&self, service: &str, key: &str) -> Option<&str> {
        self.0.map("services")?.map(service)?.text(key)
    }

    /// The `depends_on` of a Swarm service that may be a job, or names one.
    pub fn awaited(&self, service: &str) -> impl Iterator<Item = &str> + use<'_> {
        let names = self.0.map("services").and_then(|services| services.map(service)?.text(AWAITS));
        names.unwrap_or_default().split_whitespace()
    }

    /// The `labels` of a service, without its `deploy.labels`, which no container gets.
    pub fn container_labels(&self, service: &str) -> impl Iterator<Item = (&str, &str)> + use<'_> {
        let labels = self.0.map("services").and_then(|all| all.map(service)?.map("labels"));
        labels.into_iter().flat_map(|labels| &labels.0).filter_map(|(key, value)| match value {
            Tree::Plain(text) | Tree::Quoted(text) => Some((key.as_str(), text.as_str())),
            _ => None,
        })
    }

    /// Replaces an entry of `secrets` or `configs` with one that has a `file`.
    pub(super) fn set_file(&mut self, section: &str, key: &str, file: String) {
        let entry = Members(vec![("file".to_owned(), Tree::Quoted(file))]);
        self.0.map_mut(section).set(key, Tree::Map(entry));
    }

    /// Sets the number of a service's replicas. A new `deploy` section would change the default
    /// restart policy, so a service without one gets `scale`.
    pub fn set_replicas(&mut self, service: &str, count: u32) {
        let service = self.service(service);
        let count = Tree::Plain(count.to_string());
        let has_section = service.map("deploy").is_some();
        if has_section {
            service.map_mut("deploy").set("replicas", count.clone());
        }
        if !has_section || service.get("scale").is_some() {
            service.set("scale", count);
        }
    }

    /// Removes a service's number of replicas, so that documents can be compared without it.
    pub fn remove_replicas(&mut self, service: &str) {
        let service = self.service(service);
        let deploy = service.map_mut("deploy");
        deploy.0.retain(|(key, _)| key != "replicas");
        if deploy.0.is_empty() {
            service.0.retain(|(key, _)| key != "deploy");
        }
        service.0.retain(|(key, _)| key != "scale");
    }

    /// Makes a service run `image`, which is not built.
    pub fn set_image(&mut self, service: &str, image: &str) {
        let service = self.service(service);
        service.0.retain(|(key, _)| key != "build");
        service.set("image", Tree::Quoted(image.to_owned()));
    }

    /// Puts a service into a profile that is not enabled. Other services may still refer to it.
    pub fn disable(&mut self, service: &str) {
        self.service(service).set("profiles", Tree::List(vec![Tree::Quoted("disabled".into())]));
    }

    /// Removes a service, but not the references to it.
    pub fn remove_service(&mut self, service: &str) {
        self.0.map_mut("services").0.retain(|(key, _)| key != service);
    }

    /// Replaces or adds the entry `key` of a top-level section, if `other` has it.
    pub fn copy_entry(&mut self, other: &Self, section: &str, key: &str) {
        if let Some(entry) = other.0.map(section).and_then(|entries| entries.get(key)) {
            self.0.map_mut(section).set(key, entry.clone());
        }
    }

    /// Marks the labels that have the value of a secret variable in `later`. A release without
    /// such marks would record them again.
    pub fn copy_secret_labels(&mut self, later: &Self) {
        for section in ["services", "networks"] {
            for key in later.keys(section) {
                let marks = later.0.map(section).and_then(|all| all.map(key)?.map(SECRET_LABELS));
                for (label, mark) in marks.into_iter().flat_map(|marks| &marks.0) {
                    if !is_user_list(label) && self.has_label(section, key, label) {
                        let owner = self.0.map_mut(section).map_mut(key);
                        owner.map_mut(SECRET_LABELS).set(label, mark.clone());
                    }
                }
            }
        }
    }

    /// The keys of a top-level section.
    pub fn keys(&self, section: &str) -> impl Iterator<Item = &str> + use<'_> {
        self.0.map(section).into_iter().flat_map(|entries| &entries.0).map(|(key, _)| key.as_str())
    }

    /// The document without the paths that depend on where the project is checked out: the files of
    /// secrets and configs, and the sources of bind mounts in the long syntax.
    #[must_use]
    pub fn without_paths(&self) -> Self {
        let mut document = self.clone();
        for section in ["secrets", "configs"] {
            for key in self.keys(section) {
                let definition = document.0.map_mut(section).map_mut(key);
                definition.0.retain(|(key, _)| key != "file" && key != FROM_SECRETS_DIR);
            }
        }
        for key in self.keys("services") {
            let volumes = document.service(key).0.iter_mut().find(|(key, _)| key == "volumes");
            let mounts: Vec<_> = match volumes {
                Some((_, Tree::List(mounts))) => mounts.iter_mut().collect(),
                Some((_, Tree::Merged(mounts))) => {
                    mounts.iter_mut().map(|(_, mount)| mount).collect()
                }
                _ => continue,
            };
            for mount in mounts {
                if let Tree::Map(mount) = mount
                    && mount.text("type") == Some("bind")
                {
                    mount.0.retain(|(key, _)| key != "source");
                }
            }
        }
        document
    }

    /// Whether an entry has the label in `labels` or `deploy.labels`.
    fn has_label(&self, section: &str, key: &str, label: &str) -> bool {
        let owner = self.0.map(section).and_then(|entries| entries.map(key));
        let parents = owner.into_iter().chain(owner.and_then(|owner| owner.map("deploy")));
        parents.filter_map(|parent| parent.map("labels")).any(|labels| labels.get(label).is_some())
    }

    fn service(&mut self, key: &str) -> &mut Members {
        self.0.map_mut("services").map_mut(key)
    }
}

impl fmt::Debug for Document {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Document")
    }
}

impl Members {
    fn get(&self, key: &str) -> Option<&Tree> {
        self.0.iter().find(|(name, _)| name == key).map(|(_, value)| value)
    }

    fn text(&self, key: &str) -> Option<&str> {
        match self.get(key)? {
            Tree::Plain(text) | Tree::Quoted(text) => Some(text),
            _ => None,
        }
    }

    fn map(&self, key: &str) -> Option<&Self> {
        match self.get(key)? {
            Tree::Map(members) => Some(members),
            _ => None,
        }
    }

    fn set(&mut self, key: &str, value: Tree) {
        match self.0.iter_mut().find(|(name, _)| name == key) {
            Some((_, old)) => *old = value,
            None => self.0.push((key.to_owned(), value)),
        }
    }

    /// The mapping at `key`, which is created if there is none.
    fn map_mut(&mut self, key: &str) -> &mut Self {
        if self.map(key).is_none() {
            self.set(key, Tree::Map(Self::default()));
        }
        match self.0.iter_mut().find(|(name, _)| name == key) {
            Some((_, Tree::Map(members))) => members,
            _ => unreachable!("the mapping was just set"),
        }
    }

    fn to_map(&self, place: &Place) -> Map {
        let entries = self.0.iter().map(|(key, value)| Entry {
            key: key.clone(),
            place: place.clone(),
            node: value.to_node(place),
        });
        Map { entries: entries.collect() }
    }
}

impl Tree {
    fn from_node(node: Node) -> Self {
        match node.value {
            Value::Scalar(Scalar { text, plain: true }) => Self::Plain(text),
            Value::Scalar(Scalar { text, plain: false }) => Self::Quoted(text),
            Value::List(items)
                if items.iter().any(|item| item.place.file != items[0].place.file) =>
            {
                let mut numbers = BTreeMap::new();
                let numbered = items.into_iter().map(|item| {
                    let next = numbers.len();
                    (*numbers.entry(item.place.file.clone()).or_insert(next), Self::from_node(item))
                });
                Self::Merged(numbered.collect())
            }
            Value::List(items) => Self::List(items.into_iter().map(Self::from_node).collect()),
            Value::Map(Map { entries }) => {
                let member = |entry: Entry| (entry.key, Self::from_node(entry.node));
                Self::Map(Members(entries.into_iter().map(member).collect()))
            }
        }
    }

    fn to_node(&self, place: &Place) -> Node {
        let value = match self {
            Self::Plain(text) => Value::Scalar(Scalar { text: text.clone(), plain: true }),
            Self::Quoted(text) => Value::Scalar(Scalar { text: text.clone(), plain: false }),
            Self::List(items) => {
                Value::List(items.iter().map(|item| item.to_node(place)).collect())
            }
            Self::Merged(items) => {
                let in_file = |number| Place { file: format!("release-{number}").into(), ..*place };
                Value::List(items.iter().map(|(file, item)| item.to_node(&in_file(file))).collect())
            }
            Self::Map(members) => Value::Map(members.to_map(place)),
        };
        Node::new(place.clone(), value)
    }
}
