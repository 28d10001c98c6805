//! The list of networks, and one network with its endpoints.

use api::text::comma_separated;
use api::types::{Endpoint, EndpointState, Network, NetworkDetail, NetworkState};
use maud::{Html, html};

use super::widgets::{Tone, badge, labels, lines, link, table, toolbar};
use crate::params::Params;

pub(crate) fn list(networks: &[Network], params: &Params) -> Html {
    let filter = params.filter();
    let is_match = |network: &&Network| {
        filter(&[&network.name, &network.driver, &network.state, &comma_separated(network.flags())])
    };
    let shown: Vec<_> = networks.iter().filter(is_match).collect();
    html! {
        section.card {
            (toolbar("Networks", "Filter by name or option", params, &html! {}))
            (table(&["Name", "State", "Driver", "Subnets", "Options", "Endpoints"], &shown, params, |network| html! {
                tr id={ "network-" (network.id) } {
                    td { (link("networks", &network.name)) }
                    td { (state(network)) }
                    td { (network.driver) }
                    td { (lines(&network.subnets)) }
                    td { (comma_separated(network.flags())) }
                    td { (network.endpoints) }
                }
            }))
        }
    }
}

pub(crate) fn detail(detail: &NetworkDetail, params: &Params) -> Html {
    let network = &detail.network;
    let filter = params.filter();
    let is_match = |endpoint: &&Endpoint| {
        let addresses: Vec<_> = endpoint.ips.iter().map(ToString::to_string).collect();
        filter(&[&endpoint.name, &endpoint.node, &endpoint.state, &addresses.join(" ")])
    };
    let shown: Vec<_> = detail.attached.iter().filter(is_match).collect();
    html! {
        section.card {
            header.toolbar { h2 { "Network " (network.name) } (state(network)) }
            dl {
                dt { "Driver" } dd { (network.driver) }
                dt { "Subnets" } dd { (lines(&network.subnets)) }
                dt { "Gateways" } dd { (lines(&network.gateways)) }
                dt { "VNI" } dd { (network.vni) }
                dt { "MTU on the connected host" } dd { @if let Some(mtu) = detail.mtu { (mtu) } }
                dt { "Options" } dd { (comma_separated(network.flags())) }
                dt { "Labels" } dd { (labels(&network.labels)) }
            }
        }
        section.card {
            (toolbar("Endpoints", "Filter by name, host or address", params, &html! {}))
            (table(&["Name", "State", "Host", "Addresses", "Service", "Labels"], &shown, params, |endpoint| row(endpoint)))
        }
    }
}

fn row(endpoint: &Endpoint) -> Html {
    let tone = match endpoint.state() {
        EndpointState::Up => Tone::Good,
        EndpointState::Starting | EndpointState::Pending | EndpointState::Replaced => Tone::Neutral,
        _ => Tone::Bad,
    };
    html! {
        tr id={ "endpoint-" (endpoint.id) } {
            td { b { (endpoint.name) } }
            td { (badge(tone, &endpoint.state)) @if let Some(detail) = &endpoint.detail { " " small { (detail) } } }
            td { (endpoint.node) }
            td { (lines(&endpoint.ips)) }
            td { @if let Some(service) = &endpoint.service { (link("services", service)) } }
            td { (labels(&endpoint.labels)) }
        }
    }
}

fn state(network: &Network) -> Html {
    let tone = match network.state() {
        NetworkState::Active => Tone::Good,
        NetworkState::Conflicted | NetworkState::Suspended => Tone::Bad,
        _ => Tone::Neutral,
    };
    badge(tone, &network.state)
}
