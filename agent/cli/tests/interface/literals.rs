//! What the code names by string literals: metrics, environment variables and routes outside `api`.

use crate::snapshot::Interface;
use crate::source::{Crate, string};

/// The variables that the configuration reads. Those of flags come from clap.
pub(crate) fn add_variables(interface: &mut Interface, config: &Crate) {
    config.scan(|tokens| {
        if let [".", "read" | "get", "(", name, ..] = tokens
            && let Some(name) = string(name)
        {
            interface.add(format!("variable OVERLAYD_{name}"));
        }
    });
}

pub(crate) fn add_plain_routes(interface: &mut Interface, agent: &Crate) {
    agent.scan(|tokens| {
        if let [".", "route", "(", path, ",", method, "(", ..] = tokens
            && let Some(path) = string(path)
        {
            interface.add(format!("route {path} {}", method.to_uppercase()));
        }
    });
}
