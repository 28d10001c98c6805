//! Compares the containers that run with the replicas that `overlayd up` deployed, and shows their
//! standbys.

use std::collections::BTreeSet;

use api::text::some_of;
use api::types::{Backend, Deployment, FailoverStatus, Service, StandbyState};
use maud::{Html, html};

use super::widgets::{Tone, badge};
use crate::params::Params;

/// The first deployments that are incomplete, have failed over or are at risk, for the overview.
pub(super) fn summary(services: &[Service]) -> Html {
    let is_incomplete = |service: &&Service| {
        let mut badges = service.failover.iter().flat_map(failover_badges);
        difference(service).is_some() || badges.any(|(tone, _)| tone != Tone::Neutral)
    };
    let mut incomplete: Vec<_> = services.iter().filter(is_incomplete).collect();
    incomplete.sort_by_key(|deployment| deployment.missing == 0);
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
pub(super) fn progress(service: &Service) -> Html {
    html! {
        @if let Some(replicas) = service.replicas {
            span.progress {
                progress max=(replicas) value=(service.ready) aria-label="Ready replicas" {}
                (service.ready) " of " (replicas)
                @if let Some((tone, text)) = difference(service) { (badge(tone, &text)) }
                @for (tone, text) in service.failover.iter().flat_map(failover_badges) { (badge(tone, &text)) }
            }
        }
    }
}

fn difference(service: &Service) -> Option<(Tone, String)> {
    let replicas = service.replicas? as usize;
    let running = |failover: &FailoverStatus| failover.standbys_in(StandbyState::Running).count();
    let started = service.failover.as_ref().map_or(0, running);
    let counts = [
        (Tone::Bad, service.missing as usize, "missing"),
        (Tone::Warn, replicas.saturating_sub(service.ready), "not ready"),
        (Tone::Neutral, service.backends.saturating_sub(replicas + started), "extra"),
    ];
    let (tone, count, what) = counts.into_iter().find(|(_, count, _)| *count > 0)?;
    Some((tone, format!("{count} {what}")))
}

/// The number of standbys in each state, and whether they are too few.
fn failover_badges(failover: &FailoverStatus) -> impl Iterator<Item = (Tone, String)> {
    let counts = StandbyState::ALL.iter().filter_map(|state| {
        let count = failover.standbys_in(*state).count();
        let noun = if count == 1 { "standby" } else { "standbys" };
        (count > 0).then(|| (standby_tone(*state), format!("{count} {noun} {}", state.as_str())))
    });
    counts.chain((!failover.critical_nodes.is_empty()).then(|| (Tone::Warn, "at risk".into())))
}

fn standby_tone(state: StandbyState) -> Tone {
    match state {
        StandbyState::Idle | StandbyState::Pending => Tone::Neutral,
        StandbyState::Missing | StandbyState::Failed => Tone::Bad,
        _ => Tone::Warn,
    }
}

/// The standbys in the order in which they start, and the hosts that they cannot replace.
pub(super) fn standbys(failover: &FailoverStatus) -> Html {
    html! {
        @for standby in &failover.standbys {
            div { code { (standby.container) } " on " (standby.node) " " (badge(standby_tone(standby.state), standby.state.as_str())) }
        }
        @if !failover.critical_nodes.is_empty() {
            div { "Too few to cover a failure of " (some_of(&failover.critical_nodes)) }
        }
    }
}

/// The ready and the planned replicas on each host.
pub(super) fn placement(deployment: &Deployment, backends: &[Backend]) -> Html {
    let host = |node: &str, planned: u32| {
        // A container is listed once for each of its networks.
        let ready = backends.iter().filter(|backend| backend.ready && backend.node == node);
        let ready: BTreeSet<_> =
            ready.map(|backend| backend.container.as_ref().unwrap_or(&backend.name)).collect();
        let tone = if ready.len() < planned as usize { Tone::Bad } else { Tone::Good };
        badge(tone, &format!("{node}: {}/{planned} ready", ready.len()))
    };
    html! { @for (node, planned) in &deployment.nodes { (host(node, *planned)) " " } }
}

const MAX_LISTED: usize = 3;
