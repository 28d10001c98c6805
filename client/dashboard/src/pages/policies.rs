//! The policies, including those that services and networks set.

use api::types::Policy;
use maud::{Html, html};

use super::widgets::{Tone, badge, lines, link, table, toolbar};
use crate::params::Params;

pub(crate) fn render(policies: &[Policy], params: &Params) -> Html {
    let filter = params.filter();
    let is_match = |policy: &&Policy| {
        let ports: Vec<_> = policy.ports.iter().map(ToString::to_string).collect();
        let list = policy.allow_to.as_ref().or(policy.sources.as_ref()).map(|list| list.join(" "));
        filter(&[
            &policy.network,
            &policy.from,
            &policy.to,
            &list.unwrap_or_default(),
            &ports.join(" "),
            origin(policy),
        ])
    };
    let shown: Vec<_> = policies.iter().filter(is_match).collect();
    html! {
        section.card {
            (toolbar("Policies", "Filter by name, network or port", params, &html! {}))
            p.note {
                "A listed destination accepts only what its policies allow. "
                a href="./?denied=true" { "Show denied flows" }
            }
            (table(&["From", "To", "Ports", "Network", "ID or origin"], &shown, params, |policy| row(policy)))
        }
    }
}

fn row(policy: &Policy) -> Html {
    let allows_nothing = policy.allows_no_client();
    html! {
        tr {
            td { @if allows_nothing { (badge(Tone::Neutral, "default deny")) } @else { b { (policy.clients()) } } }
            td { b { (policy.destinations()) } }
            td { @if policy.allow_to.is_some() { "as listed" } @else if policy.ports.is_empty() { "all" } @else { (lines(&policy.ports)) } }
            td { (link("networks", &policy.network)) }
            td {
                @if let Some(service) = origin(policy).strip_prefix("service ") {
                    "service " (link("services", service))
                } @else { (origin(policy)) }
            }
        }
    }
}

fn origin(policy: &Policy) -> &str {
    policy.set_by.as_deref().or(policy.id.as_deref()).unwrap_or_default()
}
