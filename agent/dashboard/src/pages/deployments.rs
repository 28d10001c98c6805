//! Compares the containers that run with the replicas that `overlayd up` deployed.

use std::collections::BTreeSet;

use api::types::{Backend, Deployment, Service};
use maud::{Markup, html};

use super::widgets::{Tone, badge};
use crate::params::Params;

/// The first deployments that are incomplete, for the overview.
pub(super) fn summary(services: &[Service]) -> Markup {
    let mut incomplete: Vec<_> = services.iter().filter(|it| difference(it).is_some()).collect();
    incomplete.sort_by_key(|it| it.missing == 0);
    html! {
        @if !incomplete.is_empty() {
            section.card id="deployments" {
                h2 { "Deployments" }
                @for service in incomplete.iter().take(MAX_LISTED) {
                    a href=(Params::named(&service.name).link("services")) { (service.name) " " (progress(service)) }
                }
                @if incomplete.len() > MAX_LISTED { a href="services" { "and " (incomplete.len() - MAX_LISTED) " more" } }
            }
        }
    }
}

/// A bar of the ready replicas. It is empty for a service that `overlayd up` did not deploy.
pub(super) fn progress(service: &Service) -> Markup {
    html! {
        @if let Some(replicas) = service.replicas {
            span.progress {
                progress max=(replicas) value=(service.ready) aria-label="Ready replicas" {}
                (service.ready) " of " (replicas)
                @if let Some((tone, text)) = difference(service) { (badge(tone, &text)) }
            }
        }
    }
}

fn difference(service: &Service) -> Option<(Tone, String)> {
    let replicas = service.replicas? as usize;
    let counts = [
        (Tone::Bad, service.missing as usize, "missing"),
        (Tone::Warn, replicas.saturating_sub(service.ready), "not ready"),
        (Tone::Neutral, service.backends.saturating_sub(replicas), "extra"),
    ];
    let (tone, count, what) = counts.into_iter().find(|(_, count, _)| *count > 0)?;
    Some((tone, format!("{count} {what}")))
}

/// The ready and the planned replicas on each host.
pub(super) fn placement(deployment: &Deployment, backends: &[Backend]) -> Markup {
    let host = |node: &str, planned: u32| {
        // A container is listed once for each of its networks.
        let ready = backends.iter().filter(|it| it.ready && it.node == node);
        let ready: BTreeSet<_> =
            ready.map(|it| it.container.as_ref().unwrap_or(&it.name)).collect();
        let tone = if ready.len() < planned as usize { Tone::Bad } else { Tone::Good };
        badge(tone, &format!("{node}: {}/{planned} ready", ready.len()))
    };
    html! { @for (node, planned) in &deployment.nodes { (host(node, *planned)) " " } }
}

const MAX_LISTED: usize = 3;
