//! The connectivity matrix. A row is one host's report, and a cell says how that host reaches the
//! column's host.

use std::collections::{BTreeMap, BTreeSet};

use api::types::{Node, NodeRole, PathKind, PeerReachability, ProbeState, Reachability};
use maud::{Html, html};

use super::widgets::{Tone, badge, gaps};

type Paths<'a> = BTreeMap<(&'a str, &'a str), &'a PeerReachability>;

/// Renders the matrix, and lists the failing paths from and to the `matching` hosts. Those hosts and
/// the sources of these paths get a row. Columns are chosen from `all`.
pub(super) fn render(matching: &[&Node], all: &[Node], reachability: &Reachability) -> Html {
    let mut paths = Paths::new();
    for report in &reachability.reports {
        paths.extend(
            report.peers.iter().map(|peer| ((report.node.as_str(), peer.node.as_str()), peer)),
        );
    }
    let worker = all.iter().find(|node| node.this && node.role() == NodeRole::Worker);
    let matches: BTreeSet<_> = matching.iter().map(|node| node.name.as_str()).collect();
    // A host that is cut off sends no report, so only the paths to it show its fault.
    let is_fault = |from, to, peer| {
        (matches.contains(from) || matches.contains(to)) && tone(peer) <= Tone::Warn
    };
    let mut faults: Vec<_> =
        paths.iter().filter(|((from, to), peer)| is_fault(from, to, peer)).collect();
    let reporters = matching.iter().filter(|node| node.this || worker.is_none());
    let mut rows: BTreeSet<_> = reporters.map(|node| node.name.as_str()).collect();
    let has_reported = |name: &&str| reachability.reports.iter().any(|report| report.node == *name);
    let summary = if matching.is_empty() {
        badge(Tone::Neutral, "No host matches the filter")
    } else if rows.iter().all(has_reported) {
        badge(Tone::Good, "No failing path is reported")
    } else {
        badge(Tone::Warn, "The paths of hosts without a report are unknown")
    };
    rows.extend(faults.iter().map(|((from, _), _)| *from));
    faults.sort_by_key(|(_, peer)| tone(peer));
    let mut scores = BTreeMap::<&str, usize>::new();
    for name in faults.iter().flat_map(|((from, to), _)| [*from, *to]) {
        *scores.entry(name).or_default() += 1;
    }
    let shown_rows = cap(rows.iter().copied().collect(), &scores);
    let columns = cap(all.iter().map(|node| node.name.as_str()).collect(), &scores);
    let is_dense = columns.len() > MAX_SPACIOUS;
    let has_short_names = columns.iter().all(|name| name.len() <= 4);
    html! {
        @if let Some(worker) = worker { p.note { (worker.name) " is a worker, so it shows only its own row." } }
        @if columns.len() < all.len() {
            p.note { "The matrix shows " (columns.len()) " of " (all.len()) " hosts, including those with the most faults." }
        }
        (gaps(&reachability.unreachable, &reachability.not_asked))
        div.connectivity id="connectivity" {
            div.scroll {
                table.matrix.dense[is_dense].short[has_short_names && !is_dense] aria-label="Connectivity from each row to each column" {
                    thead { tr { td {} @for to in &columns { th scope="col" { span { (to) } } } } }
                    tbody {
                        @for from in &shown_rows {
                            tr { th scope="row" { (from) } @for to in &columns { (cell(&paths, from, to)) } }
                        }
                    }
                }
            }
            div.faults {
                @if faults.is_empty() { (summary) }
                @for ((from, to), peer) in faults.iter().take(MAX_LISTED) {
                    p { (badge(tone(peer), &format!("{from} → {to}"))) " " small { (describe(peer)) } }
                }
                @if faults.len() > MAX_LISTED { p { small { "and " (faults.len() - MAX_LISTED) " more" } } }
            }
        }
        footer.legend {
            span { i.cell.good {} "tunnel up" }
            span { i.cell.neutral {} "agent up, no shared network" }
            span { i.cell.warn {} "degraded" }
            span { i.cell.bad {} "down" }
            span { i.cell {} "no report" }
            span { "P plain, E encrypted, R relayed" }
            span.push { "From each row to each column, by the agents' own probes." }
        }
    }
}

/// Keeps the hosts with the highest scores, sorted by name with `h2` before `h10`.
fn cap<'a>(mut names: Vec<&'a str>, scores: &BTreeMap<&str, usize>) -> Vec<&'a str> {
    names.sort_by_key(|name| std::cmp::Reverse(scores.get(name)));
    names.truncate(MAX_HOSTS);
    names.sort_by_key(|name| (name.trim_end_matches(char::is_numeric), name.len(), *name));
    names
}

fn cell(paths: &Paths<'_>, from: &str, to: &str) -> Html {
    html! {
        @match paths.get(&(from, to)) {
            _ if from == to => { td.own {} }
            None => { td {} }
            // In a large matrix, only cells with a problem get a tooltip. With 10,000 cells,
            // tooltips would be most of the page.
            Some(peer) if tone(peer) > Tone::Warn && paths.len() > MAX_SPACIOUS.pow(2) => { td class=(tone(peer)) { (initial(peer)) } }
            Some(peer) => { td class=(tone(peer)) title={ (from) " → " (to) ": " (describe(peer)) } { (initial(peer)) } }
        }
    }
}

/// The letter for a path's kind. A fault's cell has room only for its symbol.
fn initial(peer: &PeerReachability) -> &'static str {
    match peer.path.filter(|_| tone(peer) > Tone::Warn) {
        Some(PathKind::Plain) => "P",
        Some(PathKind::Encrypted) => "E",
        Some(PathKind::Relayed) => "R",
        None => "",
    }
}

/// Traffic continues without the agent, so a lost agent behind a working tunnel is only a warning.
fn tone(peer: &PeerReachability) -> Tone {
    let tunnels = [peer.vxlan, peer.wireguard];
    let has = |state| tunnels.contains(&Some(state));
    let is_lossy =
        peer.vxlan_quality.iter().chain(&peer.wireguard_quality).any(|quality| quality.is_lossy());
    match peer.agent {
        _ if has(ProbeState::Down) => Tone::Bad,
        _ if has(ProbeState::Unstable) || is_lossy => Tone::Warn,
        Some(ProbeState::Down) if !has(ProbeState::Up) => Tone::Bad,
        Some(ProbeState::Down | ProbeState::Unstable) => Tone::Warn,
        _ if has(ProbeState::Up) => Tone::Good,
        Some(ProbeState::Up) => Tone::Neutral,
        None => Tone::Warn,
    }
}

fn describe(peer: &PeerReachability) -> String {
    let word = |state| match state {
        Some(ProbeState::Up) => "up",
        Some(ProbeState::Unstable) => "unstable",
        Some(ProbeState::Down) => "down",
        None => "not seen yet",
    };
    let tunnels = [
        ("VXLAN", peer.vxlan, peer.vxlan_quality),
        ("WireGuard", peer.wireguard, peer.wireguard_quality),
    ];
    let used = tunnels.into_iter().filter(|(_, state, _)| state.is_some());
    let parts = used.chain([("agent", peer.agent, None)]).map(|(name, state, quality)| {
        let quality = quality.filter(|_| state != Some(ProbeState::Down));
        format!(
            "{name} {}{}",
            word(state),
            quality.map(|quality| format!(" ({quality})")).unwrap_or_default()
        )
    });
    let path = peer.path.map(|path| match path {
        PathKind::Plain => "plain path".to_owned(),
        PathKind::Encrypted => "encrypted path".to_owned(),
        PathKind::Relayed => "relayed path".to_owned(),
    });
    parts.chain(path).collect::<Vec<_>>().join(", ")
}

const MAX_HOSTS: usize = 100;
/// The most hosts for which the matrix uses full-size cells.
const MAX_SPACIOUS: usize = 24;
const MAX_LISTED: usize = 10;

#[cfg(test)]
mod tests {
    use ProbeState::{Down, Unstable, Up};

    use super::*;

    #[test]
    fn a_cell_shows_its_worst_tunnel_and_survives_a_lost_agent() {
        for (agent, vxlan, wireguard, expected) in [
            (Up, Some(Up), None, Tone::Good),
            (Up, Some(Up), Some(Down), Tone::Bad),
            (Up, None, Some(Unstable), Tone::Warn),
            (Up, None, None, Tone::Neutral),
            (Down, Some(Up), None, Tone::Warn),
            (Down, None, None, Tone::Bad),
        ] {
            let peer = PeerReachability {
                node: "h".into(),
                agent: Some(agent),
                path: None,
                vxlan,
                wireguard,
                vxlan_quality: None,
                wireguard_quality: None,
            };
            assert_eq!(tone(&peer), expected, "{peer:?}");
        }
    }
}
