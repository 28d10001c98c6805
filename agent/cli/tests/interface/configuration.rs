//! The configuration's keys and variables, from its table of settings. Each key's type is that of
//! the field with its name.

use syn::{Item, Type};

use crate::snapshot::Interface;
use crate::source::{Crate, string};
use crate::types::name_and_arguments;

pub(crate) fn add(interface: &mut Interface, config: &Crate) {
    for (key, variable) in config::keys_and_variables() {
        interface.add(format!("variable {variable}"));
        let (mut owner, mut parent) = ("Config".to_owned(), "config file".to_owned());
        for name in key.split('.') {
            let ty = field(config, &owner, name);
            let place = format!("{parent}.{name}");
            let notation = describe(interface, config, ty, &place);
            interface.add(&parent);
            interface.add_input(&format!("{place}: {notation}"), false, &parent);
            (owner, parent) = (name_and_arguments(ty).0, place);
        }
    }
    // Scan the source for variables that have no key. The variables of flags come from clap.
    config.scan(|tokens| {
        if let [".", "get", "(", name, ..] = tokens
            && let Some(name) = string(name)
        {
            interface.add(format!("variable {name}"));
        }
    });
}

fn field<'a>(config: &'a Crate, owner: &str, name: &str) -> &'a Type {
    let found = config.items.iter().find_map(|item| match item {
        Item::Struct(item) if item.ident == owner => {
            item.fields.iter().find(|field| field.ident.as_ref().is_some_and(|ident| ident == name))
        }
        _ => None,
    });
    &found.unwrap_or_else(|| panic!("{owner} has no field {name}")).ty
}

/// Returns the notation of a type, and adds the choices of an enum.
fn describe(interface: &mut Interface, config: &Crate, ty: &Type, place: &str) -> String {
    let (name, arguments) = name_and_arguments(ty);
    let inner = arguments.first().map(|ty| describe(interface, config, ty, place));
    let choices = config.items.iter().find_map(|item| match item {
        Item::Enum(item) if item.ident == name => Some(&item.variants),
        _ => None,
    });
    for choice in choices.into_iter().flatten() {
        interface.add(format!("{place} = {:?}", choice.ident.to_string().to_lowercase()));
    }
    let key = place.trim_start_matches("config file.");
    let is_section = config::keys_and_variables().all(|(other, _)| other != key);
    match (name.as_str(), inner) {
        ("Option", Some(inner)) => format!("{inner} | null"),
        ("Vec", Some(inner)) => format!("list<{inner}>"),
        ("String" | "PathBuf", _) => "string".into(),
        _ if choices.is_some() => "string".into(),
        _ if is_section => "object".into(),
        _ => name,
    }
}
