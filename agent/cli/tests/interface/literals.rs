//! Finds the routes that are declared as string literals outside `api`.

use crate::snapshot::Interface;
use crate::source::{Crate, string};

pub(crate) fn add_plain_routes(interface: &mut Interface, agent: &Crate) {
    agent.scan(|tokens| {
        if let [".", "route", "(", path, ",", method, "(", ..] = tokens
            && let Some(path) = string(path)
        {
            interface.add(format!("route {path} {}", method.to_uppercase()));
        }
    });
}
