//! Converts a parsed stack into API requests.

use api::client::Client;
use api::compose::HOST_BINDING;
use api::error::Failure;
use api::links::links_to_aliases;
use api::types::{ApplyRequest, RemoveRequest};
use compose::Stack;
use gossip::Level;

use crate::agent_level::require_level_4;

/// Adapts a request to the local agent, which may be older than this command.
///
/// An agent that predates protocol levels would ignore links, so it gets them as aliases. It would
/// also ignore `host_binding_ipv4` and publish on all addresses, so only a dry run may use that
/// option.
pub(super) async fn for_agent(
    client: &Client,
    mut request: ApplyRequest,
) -> anyhow::Result<ApplyRequest> {
    if request.networks.iter().any(|network| network.uses_discovery()) {
        require_level_4(client, "discovery").await?;
    }
    if request.has_lists() {
        require_level_4(client, "allow_to and sources").await?;
    }
    let has_links = request.services.iter().any(|service| !service.links.is_empty());
    let binds_host = !request.dry_run
        && request.networks.iter().any(|network| network.labels.contains_key(HOST_BINDING));
    if !has_links && !binds_host {
        return Ok(request);
    }
    let status = client.status().await?;
    if binds_host && status.node.is_some_and(|node| node.level < Some(Level::EXTENSIONS.0)) {
        return Err(Failure::new("the running agent is too old for `host_binding_ipv4`")
            .hint("upgrade and restart it, or give each port a host address instead")
            .into());
    }
    if has_links && status.cluster.is_some_and(|cluster| cluster.level.is_none()) {
        links_to_aliases(&mut request.services);
    }
    Ok(request)
}

/// The request that removes a stack's services and networks.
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
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use axum::routing::get;
    use axum::{Json, Router};
    use compose::{Request, Source, read};

    use super::*;
    use crate::fixtures;

    fn stack(text: &str) -> Stack {
        let files = vec![Source { name: "shop.yaml".into(), text: text.into() }];
        read(&Request { files, ..Request::default() }).expect("a good stack").stack
    }

    #[test]
    fn a_stack_becomes_one_request() {
        let stack = stack(include_str!("../../../tests/apply/shop.yaml"));
        let request = stack.to_request();
        let json = serde_json::to_string_pretty(&request).expect("JSON");
        insta::assert_snapshot!("request", json);
        let removal = serde_json::to_string_pretty(&removal(&stack)).expect("JSON");
        insta::assert_snapshot!("removal", removal);
    }

    #[tokio::test]
    async fn an_older_agent_gets_no_request_with_a_list() {
        let mut status = fixtures::status();
        status.node.as_mut().expect("a member").level = Some(Level::EXTENSIONS.0);
        let respond = move || std::future::ready(Json(status.clone()));
        let agent = api::testing::serve(Router::new().route("/v1/status", get(respond)));
        for text in [
            "networks: {app: {x-overlayd: {allow_to: []}}}",
            "services: {web: {x-overlayd: {allow_to: []}}}",
            "services: {web: {x-overlayd: {sources: []}}}",
            "services: {web: {ports: [{target: 80, x-overlayd: {sources: []}}]}}",
        ] {
            let request = Stack::to_request(&stack(&format!("name: shop\n{text}")));
            let error = for_agent(&Client::new(&agent.socket), request).await.expect_err(text);
            assert!(error.to_string().contains("too old"), "{error}");
        }
    }

    #[tokio::test]
    async fn one_status_request_decides_on_links_and_host_binding() {
        let request = Stack::to_request(&stack(
            "name: shop
services: {web: {links: ['db:sql']}, db: {}}
networks:
  default:
    driver_opts: {com.docker.network.bridge.host_binding_ipv4: 127.0.0.1}
",
        ));
        for (level, is_accepted) in [(Some(Level::EXTENSIONS.0), true), (None, false)] {
            let mut status = fixtures::status();
            status.node.as_mut().expect("a member").level = level;
            let calls = Arc::new(AtomicUsize::new(0));
            let counter = calls.clone();
            let respond = move || {
                counter.fetch_add(1, Ordering::Relaxed);
                std::future::ready(Json(status.clone()))
            };
            let agent = api::testing::serve(Router::new().route("/v1/status", get(respond)));
            let adapted = for_agent(&Client::new(&agent.socket), request.clone()).await;
            assert_eq!((adapted.is_ok(), calls.load(Ordering::Relaxed)), (is_accepted, 1));
        }
    }
}
