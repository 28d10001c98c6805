//! The list of services, and one service with its backends.

use api::text::health_text;
use api::types::{Backend, Deployment, EndpointMode, Service, ServiceDetail, ServiceState};
use maud::{Html, html};

use super::deployments;
use super::widgets::{Tone, badge, labels, lines, link, table, toolbar};
use crate::params::Params;

/// Services that lack ready backends come first.
pub(crate) fn list(services: &[Service], params: &Params) -> Html {
    let filter = params.filter();
    let is_match = |service: &&Service| {
        let networks = service.networks.iter().map(|on| on.network.as_str());
        filter(
            &[service.name.as_str(), service.state.as_str()]
                .into_iter()
                .chain(networks)
                .collect::<Vec<_>>(),
        )
    };
    let mut shown: Vec<_> = services.iter().filter(is_match).collect();
    shown.sort_by_key(|service| tone(service));
    html! {
        section.card {
            (toolbar("Services", "Filter by name, project or network", params, &html! {}))
            (table(&["Name", "Backends", "Replicas", "Networks", "Virtual IPs", "Published ports"], &shown, params, |service| html! {
                tr id={ "service-" (service.id) } {
                    td { (link("services", &service.name)) }
                    td { (badge(tone(service), &readiness(service))) }
                    td { (deployments::progress(service)) }
                    td { @for on in &service.networks { div { (link("networks", &on.network)) } } }
                    td { (lines(service.networks.iter().flat_map(|on| &on.vips))) }
                    td { (lines(&service.ports)) }
                }
            }))
        }
    }
}

pub(crate) fn detail(detail: &ServiceDetail, deployed: &[Deployment], params: &Params) -> Html {
    let service = &detail.service;
    let filter = params.filter();
    let is_match = |backend: &&Backend| {
        filter(&[&backend.name, &backend.node, &backend.network, &backend.health])
    };
    let mut shown: Vec<_> = detail.serving.iter().filter(is_match).collect();
    shown.sort_by_key(|backend| backend.ready);
    let deployment = deployed.iter().find(|deployment| {
        format!("{}_{}", deployment.project, deployment.service) == service.name
    });
    let with_output = params.output == Some(true);
    let controls = html! {
        label title="The output can contain secrets" {
            input id="output" type="checkbox" name="output" value="true" checked[with_output]; "Show health check output"
        }
    };
    html! {
        section.card {
            header.toolbar {
                h2 { "Service " (service.name) }
                (badge(tone(service), &readiness(service)))
                a.push href=(Params::named(&service.name).link("./")) { "Show on the map" }
            }
            @if let Some(detail) = &service.detail { p.note { (detail) } }
            @for port in &detail.not_held { p.note { "Port " (port.port) " is not bound on the connected host: " (port.reason) } }
            dl {
                @if let Some(deployment) = deployment {
                    dt { "Replicas" } dd { (deployments::progress(service)) }
                    dt { "Placement" } dd { (deployments::placement(deployment, &detail.serving)) }
                }
                @if let Some(failover) = &service.failover { dt { "Standbys" } dd { (deployments::standbys(failover)) } }
                dt { "Endpoint mode" } dd { @if service.mode == EndpointMode::Vip { "vip" } @else { "dnsrr" } }
                dt { "Networks" }
                dd { @for on in &service.networks { div { (link("networks", &on.network)) (lines(&on.vips)) } } }
                dt { "Published ports" } dd { (lines(&service.ports)) }
                dt { "Health check" } dd { (api::mask::health(&health_text(&service.health))) }
                dt { "Allowed clients" } dd { (service.allow_from.as_ref().map_or_else(|| "all".into(), |clients| clients.join(", "))) }
                dt { "Labels" } dd { (labels(&service.labels)) }
            }
        }
        section.card {
            (toolbar("Backends", "Filter by name, host or health", params, &controls))
            (table(&["Name", "Traffic", "Health", "Host", "Network", "Addresses", "Weight"], &shown, params, |backend| row(backend, with_output)))
        }
    }
}

fn row(backend: &Backend, with_output: bool) -> Html {
    html! {
        tr id={ "backend-" (backend.network) "-" (backend.id) } {
            td { b { (backend.name) } }
            td {
                @if backend.ready { (badge(Tone::Good, "ready")) } @else { (badge(Tone::Bad, "not ready")) }
                @if let Some(reason) = &backend.reason {
                    " " small { @if with_output { (reason) } @else { (api::mask::reason(reason)) } }
                }
            }
            td { (backend.health) }
            td { (backend.node) }
            td { (link("networks", &backend.network)) }
            td { (lines(&backend.ips)) }
            td { (backend.weight) }
        }
    }
}

pub(super) fn tone(service: &Service) -> Tone {
    match (service.ready, expected(service)) {
        _ if service.state() == ServiceState::Conflicted => Tone::Bad,
        (_, 0) => Tone::Neutral,
        (0, _) => Tone::Bad,
        (ready, all)
            if ready < all || service.missing > 0 || service.state() != ServiceState::Active =>
        {
            Tone::Warn
        }
        _ => Tone::Good,
    }
}

pub(super) fn readiness(service: &Service) -> String {
    match expected(service) {
        _ if service.state() != ServiceState::Active => service.state.clone(),
        0 => "no backend".into(),
        all => format!("{}/{all} ready", service.ready),
    }
}

/// The replicas that `overlayd up` deployed, or else all backends.
fn expected(service: &Service) -> usize {
    service.replicas.map_or(service.backends, |replicas| replicas as usize)
}
