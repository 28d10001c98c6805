//! Converts a parsed stack into API requests.

use api::client::Client;
use api::compose::HOST_BINDING;
use api::error::Failure;
use api::links::links_to_aliases;
use api::types::{ApplyRequest, RemoveRequest};
use gossip::Level;
use stack::Stack;

/// The request that makes the cluster what the stack says.
pub(super) fn of(stack: &Stack) -> ApplyRequest {
    let ours = stack.networks.values().filter(|network| !network.external);
    ApplyRequest {
        project: stack.project.clone(),
        networks: ours.map(|network| network.request.clone()).collect(),
        services: stack.services.values().cloned().collect(),
        prune: false,
        ports_later: false,
        dry_run: false,
    }
}

/// Adapts a request to the local agent. One that predates protocol levels would ignore links, so it gets them as aliases.
pub(super) async fn for_agent(
    client: &Client,
    mut request: ApplyRequest,
) -> anyhow::Result<ApplyRequest> {
    if request.services.iter().any(|service| !service.links.is_empty())
        && client.status().await?.cluster.is_some_and(|cluster| cluster.level.is_none())
    {
        links_to_aliases(&mut request.services);
    }
    Ok(request)
}

/// Refuses `host_binding_ipv4` if the running agent is older than this command, because it would publish on all addresses.
pub(super) async fn check_agent(client: &Client, stack: &Stack) -> anyhow::Result<()> {
    if stack.networks.values().any(|network| network.request.labels.contains_key(HOST_BINDING))
        && let Some(node) = client.status().await?.node
        && node.level < Some(Level::EXTENSIONS.0)
    {
        return Err(Failure::new("the running agent is too old for `host_binding_ipv4`")
            .hint("upgrade and restart it, or give each port a host address instead")
            .into());
    }
    Ok(())
}

/// The request that removes what the stack holds.
pub(super) fn removal(stack: &Stack) -> RemoveRequest {
    let ours = stack.networks.values().filter(|network| !network.external);
    RemoveRequest {
        project: stack.project.clone(),
        services: stack.services.values().map(|service| service.name.clone()).collect(),
        networks: ours.map(|network| network.request.name.clone()).collect(),
        dry_run: false,
    }
}

#[cfg(test)]
mod tests {
    use stack::{Request, Source, read};

    use super::*;

    fn stack(text: &str) -> Stack {
        let files = vec![Source { name: "shop.yaml".into(), text: text.into() }];
        read(&Request { files, ..Request::default() }).expect("a good stack").stack
    }

    #[test]
    fn a_stack_becomes_one_request() {
        let stack = stack(include_str!("../../../tests/apply/shop.yaml"));
        let request = of(&stack);
        let json = serde_json::to_string_pretty(&request).expect("JSON");
        insta::assert_snapshot!("request", json);
        let removal = serde_json::to_string_pretty(&removal(&stack)).expect("JSON");
        insta::assert_snapshot!("removal", removal);
    }
}
