//! Expands the templates of the Swarm dialect, in two stages.
//!
//! [`resolve`] checks them and inserts what all containers of a service have in common, so that the
//! version covers those values. [`instance`] inserts the node and the task, which it must not cover.

use std::borrow::Cow;
use std::collections::BTreeMap;

use api::error::{Failure, escape_untrusted};
use serde_json::Value;

use super::syntax::{Part, escape, parse};
use crate::model::{self, Node, Service, Source, digest};
use crate::view::{self, Mount, MountKind};

/// The label that holds a service's name in Swarm, `STACK_KEY`.
pub(crate) const SERVICE_NAME_LABEL: &str = "com.docker.swarm.service.name";
/// The form of the slot's field after [`resolve`].
const SLOT: &str = "{{.Task.Slot}}";
const SWARM_ID_CHARS: usize = 25;
/// The most that labels may add to a service. Each reference repeats a label's value.
const MAX_INSERTED_BYTES: usize = 1 << 20;
const SUPPORTED: &str = "use .Service.ID, .Service.Name, `index .Service.Labels \"KEY\"`, .Node.ID, \
    .Node.Hostname, .Node.Platform.OS, .Node.Platform.Architecture, .Task.ID, .Task.Name or \
    .Task.Slot; write {{\"{{\"}} for two literal braces";

/// One container of a service.
#[derive(Clone, Copy)]
pub(crate) struct Task<'a> {
    pub(crate) node: &'a Node,
    pub(crate) slot: Option<u32>,
    pub(crate) id: &'a str,
}

impl<'a> Task<'a> {
    /// A task whose container, and therefore its ID, does not exist yet.
    pub(crate) fn planned(node: &'a Node, slot: Option<u32>) -> Self {
        Self { node, slot, id: "TASK_ID" }
    }

    /// `SERVICE.SLOT.ID`.
    pub(crate) fn name(&self, service: &Service) -> String {
        let service = service.settings().label(SERVICE_NAME_LABEL).unwrap_or_default();
        format!("{service}.{}.{}", self.slot(), self.id)
    }

    /// Expands a resolved template of `service`.
    pub(crate) fn expand(&self, service: &Service, template: &str) -> String {
        let Some(parts) = parse(template).filter(|_| service.is_swarm()) else {
            return template.to_owned();
        };
        let values = parts.into_iter().filter_map(|part| match part {
            Part::Text(text) => Some(text.to_owned()),
            Part::Field(field) => self.field(service, field),
            Part::Label(_) => None,
        });
        values.collect()
    }

    /// Whether a resolved template names the node otherwise than Swarm did.
    pub(crate) fn differs_from_swarm(&self, template: &str) -> bool {
        let is_renamed = self.node.inventory.iter().any(|host| host.hostname != self.node.name);
        template.contains("{{.Node.ID}}")
            || self.slot.is_none() && template.contains(SLOT)
            || is_renamed && template.contains("{{.Node.Hostname}}")
    }

    /// A task without a slot is identified by its node.
    fn slot(&self) -> String {
        self.slot.map_or_else(|| self.node.id.clone(), |slot| slot.to_string())
    }

    fn field(&self, service: &Service, field: &str) -> Option<String> {
        Some(match field {
            ".Node.ID" => self.node.id.clone(),
            ".Node.Hostname" => self.node.name.clone(),
            ".Node.Platform.Architecture" => self.node.architecture().unwrap_or_default().into(),
            ".Task.ID" => self.id.to_owned(),
            ".Task.Name" => self.name(service),
            ".Task.Slot" => self.slot(),
            _ => return None,
        })
    }
}

/// Checks a service's templates, inserts its `name` and `labels`, and sets [`Service::uses_slot`].
pub(crate) fn resolve(
    service: &mut Service,
    name: &str,
    labels: &BTreeMap<String, String>,
) -> Result<(), Failure> {
    let mut resolver = Resolver { name, labels, inserted_bytes: 0 };
    let mut invalid = None;
    let mut uses_slot = false;
    visit(service, &mut |place, template| match resolver.resolve(template) {
        Some(resolved) => {
            uses_slot |= resolved.contains(SLOT);
            *template = resolved;
        }
        None => _ = invalid.get_or_insert_with(|| escape_untrusted(place)),
    });
    service.uses_slot = uses_slot;
    let Some(place) = invalid else { return Ok(()) };
    // The value may be a password that happens to contain braces, so it is not shown.
    let failure = Failure::new(format!("{}: cannot expand the template in {place}", service.key));
    Err(if resolver.inserted_bytes > MAX_INSERTED_BYTES {
        failure.because_of("the labels add more than 1 MiB").hint("use shorter labels")
    } else {
        failure.because_of("it has an unknown field or expression").hint(SUPPORTED)
    })
}

/// The service as one of its containers has it.
pub(crate) fn instance<'a>(service: &'a Service, task: Task<'_>) -> Cow<'a, Service> {
    if !service.is_swarm() {
        return Cow::Borrowed(service);
    }
    let mut instance = service.clone();
    visit(&mut instance, &mut |_, template| *template = task.expand(service, template));
    Cow::Owned(instance)
}

/// The mounts for which each slot has its own source, on one host.
pub(crate) fn slot_mounts(service: &Service) -> impl Iterator<Item = &model::Mount> {
    let mounts = service.data_mounts().filter(|_| service.has_slots());
    mounts.filter(|mount| mount.source.name().is_some_and(|name| name.contains(SLOT)))
}

/// Whether a resolved template differs between the containers of one host.
pub(crate) fn names_task(template: &str) -> bool {
    template.contains("{{.Task.")
}

/// Inserts a container's node name and slot into a resolved template.
pub(crate) fn with_place(template: &str, node: &str, slot: Option<u32>) -> String {
    let slot = slot.map_or(SLOT.to_owned(), |slot| slot.to_string());
    template.replace("{{.Node.Hostname}}", node).replace(SLOT, &slot)
}

/// Whether a template can give a container of the service `service_name` this host name. A field
/// other than the service's name and the slot matches any text. A template without a letter or a
/// digit of its own would match the names of other services, so it matches none.
pub(crate) fn may_give_hostname(template: &str, service_name: &str, hostname: &str) -> bool {
    let hostname = hostname.to_lowercase();
    // What can remain of the name after the parts so far, the longest first.
    let mut rests = vec![hostname.as_str()];
    let mut has_word = false;
    for part in parse(template).unwrap_or_default() {
        let part =
            if part == Part::Field(".Service.Name") { Part::Text(service_name) } else { part };
        rests = match part {
            Part::Text(text) => {
                has_word |= text.contains(char::is_alphanumeric);
                let text = text.to_lowercase();
                rests.into_iter().filter_map(|rest| rest.strip_prefix(&text)).collect()
            }
            Part::Field(".Task.Slot") => {
                let is_digit = |next: char| next.is_ascii_digit();
                let numbered = rests.into_iter().filter(|rest| rest.starts_with(is_digit));
                numbered.map(|rest| rest.trim_start_matches(is_digit)).collect()
            }
            Part::Field(_) | Part::Label(_) => {
                let Some(&longest) = rests.first() else { return false };
                (0..=longest.len()).filter_map(|start| longest.get(start..)).collect()
            }
        };
    }
    has_word && rests.contains(&"")
}

struct Resolver<'a> {
    name: &'a str,
    labels: &'a BTreeMap<String, String>,
    inserted_bytes: usize,
}

impl Resolver<'_> {
    fn resolve(&mut self, template: &str) -> Option<String> {
        let mut resolved = String::new();
        let mut text = String::new();
        for part in parse(template)? {
            match part {
                Part::Text(constant) => text.push_str(constant),
                Part::Field(field) if is_task_field(field) => {
                    resolved.extend([&escape(&std::mem::take(&mut text)), "{{", field, "}}"]);
                }
                Part::Field(field) => text.push_str(&self.counted(self.field(field)?)?),
                Part::Label(key) => {
                    let value = self.labels.get(key).cloned().unwrap_or_default();
                    text.push_str(&self.counted(value)?);
                }
            }
        }
        Some(resolved + &escape(&text))
    }

    fn counted(&mut self, value: String) -> Option<String> {
        self.inserted_bytes += value.len();
        (self.inserted_bytes <= MAX_INSERTED_BYTES).then_some(value)
    }

    fn field(&self, field: &str) -> Option<String> {
        Some(match field {
            ".Service.ID" => digest(&[self.name.as_bytes()])[..SWARM_ID_CHARS].to_owned(),
            ".Service.Name" => self.name.to_owned(),
            ".Service.Labels" => {
                let pairs = self.labels.iter().map(|(key, value)| format!("{key}:{value}"));
                format!("map[{}]", Vec::from_iter(pairs).join(" "))
            }
            ".Node.Platform.OS" => "linux".to_owned(),
            _ => {
                let key =
                    field.strip_prefix(".Service.Labels.").filter(|key| !key.contains('.'))?;
                self.labels.get(key)?.clone()
            }
        })
    }
}

fn is_task_field(field: &str) -> bool {
    Task::planned(&Node::default(), None).field(&Service::default(), field).is_some()
}

/// Calls `action` on each text that may be a template, with a description of its place.
fn visit(service: &mut Service, action: &mut dyn FnMut(&str, &mut String)) {
    let mut on_value = |place: &str, value: Option<&mut Value>| {
        if let Some(Value::String(text)) = value {
            action(place, text);
        }
    };
    on_value("`hostname`", service.body.get_mut("hostname"));
    for (name, value) in members_mut(service.body.get_mut("environment")) {
        on_value(&format!("variable {name}"), Some(value));
    }
    for mount in service.body.get_mut("volumes").and_then(Value::as_array_mut).into_iter().flatten()
    {
        on_value("`volumes`", mount.get_mut("target"));
        if view::read::<Mount<'_>>(mount).kind == MountKind::Bind {
            on_value("`volumes`", mount.get_mut("source"));
        }
    }
    for (key, volume) in members_mut(Some(&mut service.volumes)) {
        let place = format!("volume {key}");
        on_value(&place, volume.get_mut("name"));
        for section in ["labels", "driver_opts"] {
            members_mut(volume.get_mut(section)).for_each(|(_, text)| on_value(&place, Some(text)));
        }
    }
    for mount in &mut service.mounts {
        let stated = mount.target.clone();
        action("`volumes`", &mut mount.target);
        for targets in [&mut service.deploy.shared, &mut service.deploy.disposable] {
            if targets.remove(&stated) {
                targets.insert(mount.target.clone());
            }
        }
        if let Source::Volume(name) | Source::Absolute(name) | Source::Relative(name) =
            &mut mount.source
        {
            action("`volumes`", name);
        }
    }
}

fn members_mut(value: Option<&mut Value>) -> impl Iterator<Item = (&String, &mut Value)> {
    value.and_then(Value::as_object_mut).into_iter().flatten()
}
