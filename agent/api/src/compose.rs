//! How Docker Compose marks what it has made, and knows it again.

use words::spec::Selector;

/// Label with the project of a container or a network.
pub const PROJECT: &str = "com.docker.compose.project";
/// Label with a container's service.
pub const SERVICE: &str = "com.docker.compose.service";
/// Label with the key of a network in its file. Compose takes no network without it for its own.
pub const NETWORK: &str = "com.docker.compose.network";
/// Label with a digest of what a network was made of: where another has it, Compose ends the containers and makes the network anew.
pub const CONFIG_HASH: &str = "com.docker.compose.config-hash";
/// What all of its labels begin with.
pub const PREFIX: &str = "com.docker.compose.";

/// What selects the backends of a service that says nothing: endpoints started with `--service` and its name or its full
/// name, and Docker Compose's containers of the same project and service, which Compose knows by `key`.
pub fn default_select(project: &str, key: &str, name: &str) -> Vec<Selector> {
    let labels = [(PROJECT, project), (SERVICE, key)];
    let labels = labels.map(|(label, value)| (label.to_owned(), value.to_owned()));
    vec![
        Selector::service(name),
        Selector::service(format!("{project}_{name}")),
        Selector::labels(labels.into()),
    ]
}
