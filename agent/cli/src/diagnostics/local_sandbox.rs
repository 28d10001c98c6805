//! Finds the network namespace of an endpoint or container on this host, for `overlayd exec` and
//! `overlayd capture`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use api::client::Client;
use api::error::Failure;
use api::types::Endpoint;
use client::terminal::output::{list, short};
use codes::ErrorCode;
use keeper::FileId;
use overlay::kernel::netns::Netns;
use tokio::time::timeout;

use crate::networks::container;

/// An open sandbox on this host.
pub(super) struct LocalSandbox {
    pub(super) netns: Netns,
    /// The path of the namespace, which is valid for as long as the sandbox has an endpoint.
    pub(super) path: PathBuf,
    /// The process that the endpoints are tied to, if any.
    pub(super) pid: Option<u32>,
    /// The interfaces of the endpoints that matched.
    pub(super) ifnames: Vec<String>,
}

/// Opens the sandbox that `target` names. `command` is the subcommand's name, which appears in the
/// error if the user is not root.
pub(super) async fn open(
    client: &Client,
    target: &str,
    command: &str,
) -> Result<LocalSandbox, Failure> {
    if !rustix::process::geteuid().is_root() {
        return Err(Failure::new(format!("`overlayd {command}` needs root"))
            .because_of("it enters the endpoint's network namespace")
            .hint("run it with sudo"));
    }
    let local = client.endpoints(true).await?;
    let endpoints = find(client, &local, target).await?;
    let (endpoint, path) = only_sandbox(&endpoints, target)?;
    let netns = Netns::open(&path).map_err(|error| {
        Failure::new(format!("cannot open the network namespace of {target}"))
            .because(&error)
            .hint("the endpoint may be starting or stopping; check `overlayd endpoint ls`")
    })?;
    let ifnames = endpoints.iter().filter_map(|endpoint| endpoint.ifname.clone()).collect();
    Ok(LocalSandbox { netns, path, pid: endpoint.pid, ifnames })
}

/// Matches local names first, then the other forms that the agent knows, then aliases, then
/// the containers of Docker and Podman.
async fn find<'a>(
    client: &Client,
    local: &'a [Endpoint],
    target: &str,
) -> Result<Vec<&'a Endpoint>, Failure> {
    let text = target.to_ascii_lowercase();
    let named: Vec<_> = local.iter().filter(|endpoint| is_named(endpoint, &text)).collect();
    if !named.is_empty() {
        return Ok(named);
    }
    // A Docker container's short ID and Compose service are aliases.
    let aliased: Vec<_> = local.iter().filter(|e| e.aliases.contains(&text)).collect();
    let unknown = match client.endpoint(target).await {
        // An alias takes precedence over the prefix of an ID.
        Ok(found) if !aliased.is_empty() && found.id != text && found.id.starts_with(&text) => {
            return Ok(aliased);
        }
        Ok(found @ Endpoint { ifname: Some(_), .. }) => {
            if local.iter().any(|endpoint| endpoint.id == found.id) {
                return Ok(local
                    .iter()
                    .filter(|endpoint| netns_path(endpoint) == netns_path(&found))
                    .collect());
            }
            return Err(Failure::new(format!("endpoint {target} is starting")).hint("try again"));
        }
        Ok(Endpoint { network, name, node, .. }) => {
            return Err(Failure::new(format!("endpoint {network}/{name} is on {node}"))
                .because_of("this command works only for endpoints on this host")
                .hint(format!("run it on {node}")));
        }
        Err(error) if error.has_code(ErrorCode::UnknownEndpoint) => Failure::from(error),
        Err(error) => return Err(error.into()),
    };
    if !aliased.is_empty() {
        return Ok(aliased);
    }
    let Ok(Ok(container)) = timeout(ENGINE_TIMEOUT, container::find(target)).await else {
        return Err(unknown);
    };
    let id = FileId::of(&process_netns(container.pid)).unwrap_or_default();
    let is_container = |path: &Path| FileId::of(path).is_ok_and(|found| found == id);
    let inside = local.iter().filter(|e| netns_path(e).is_some_and(|path| is_container(&path)));
    let inside: Vec<_> = inside.collect();
    if inside.is_empty() {
        return Err(Failure::new(format!("container {target} is not on an overlayd network"))
            .hint("overlayd endpoint ls"));
    }
    Ok(inside)
}

/// Whether lower-case `text` is the endpoint's name, `network/name` or full ID.
fn is_named(endpoint: &Endpoint, text: &str) -> bool {
    endpoint.name == text
        || format!("{}/{}", endpoint.network, endpoint.name).eq_ignore_ascii_case(text)
        || endpoint.id == text
}

/// Returns the first endpoint and its namespace, and fails if the endpoints are in different
/// namespaces. A container on several networks has several endpoints in one namespace, so it is not
/// ambiguous.
fn only_sandbox<'a>(
    endpoints: &[&'a Endpoint],
    target: &str,
) -> Result<(&'a Endpoint, PathBuf), Failure> {
    let first = *endpoints.first().expect("`find` returns at least one");
    let path = netns_path(first);
    if endpoints.iter().any(|endpoint| netns_path(endpoint) != path) {
        let names =
            endpoints.iter().map(|e| format!("{}/{} ({})", e.network, e.name, short(&e.id)));
        return Err(Failure::new(format!("{target} is ambiguous: it matches {}", list(names)))
            .hint("use NETWORK/NAME or an ID"));
    }
    let path = path.ok_or_else(|| {
        Failure::new(format!("cannot find the network namespace of {target}"))
            .because_of("its sandbox no longer exists")
    })?;
    Ok((first, path))
}

fn netns_path(endpoint: &Endpoint) -> Option<PathBuf> {
    endpoint.netns.as_ref().map(PathBuf::from)
}

fn process_netns(pid: u32) -> PathBuf {
    format!("/proc/{pid}/ns/net").into()
}

/// How long to wait for `docker inspect` and `podman inspect`.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoint(network: &str, netns: &str) -> Endpoint {
        let web = client::fixtures::endpoints().into_iter().find(|e| e.name == "web");
        let web = web.expect("the fixtures have one");
        Endpoint { network: network.into(), netns: Some(netns.into()), ..web }
    }

    #[test]
    fn a_name_is_ambiguous_only_across_sandboxes() {
        let [app, back] = ["app", "back"].map(|network| endpoint(network, "/a"));
        assert_eq!(only_sandbox(&[&app, &back], "web").expect("one sandbox").1, Path::new("/a"));
        let other = endpoint("other", "/b");
        let failure = only_sandbox(&[&app, &other], "web").expect_err("two sandboxes");
        assert!(failure.message.contains("app/web (eeeeeeee), other/web"), "{failure}");
    }
}
