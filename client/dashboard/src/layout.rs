//! Places the map's nodes and edges from left to right. This is the only module that uses dagre,
//! and it passes only numbers.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::Arc;

use api::error::Failure;
use dagre::graph::{Graph, GraphOptions};
use dagre::layout::types::LabelPos;
use dagre::{EdgeLabel, LayoutOptions, NodeLabel, RankDir};
use tokio::sync::Mutex;

/// A directed graph, with widths in pixels.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Shape {
    pub(crate) node_widths: Vec<usize>,
    pub(crate) links: Vec<Link>,
}

/// An edge between two nodes, by their indices.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Link {
    pub(crate) from: usize,
    pub(crate) to: usize,
    pub(crate) label_width: usize,
}

/// The coordinates for a [`Shape`], in the same order.
#[derive(Debug, Default)]
pub(crate) struct Layout {
    pub(crate) width: f64,
    pub(crate) height: f64,
    pub(crate) nodes: Vec<Rect>,
    pub(crate) routes: Vec<Route>,
}

/// A box, by its centre.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rect {
    pub(crate) x: f64,
    pub(crate) y: f64,
    pub(crate) width: f64,
}

/// An edge's SVG path data, and its label.
#[derive(Debug)]
pub(crate) struct Route {
    pub(crate) path: String,
    pub(crate) label: Rect,
}

/// Recent layouts. One is computed at a time.
#[derive(Default)]
pub(crate) struct Layouts(Arc<Mutex<BTreeMap<Shape, Arc<Layout>>>>);

impl Layouts {
    /// # Errors
    /// The layout library panicked.
    pub(crate) async fn get(&self, shape: Shape) -> Result<Arc<Layout>, Failure> {
        if shape.links.is_empty() {
            return Ok(Arc::default());
        }
        let mut cache = self.0.clone().lock_owned().await;
        // The thread owns the lock, because it keeps running if the browser cancels the request.
        let work = tokio::task::spawn_blocking(move || {
            if cache.len() >= MAX_CACHED && !cache.contains_key(&shape) {
                cache.clear();
            }
            cache.entry(shape).or_insert_with_key(|shape| Arc::new(compute(shape))).clone()
        });
        work.await.map_err(|_| {
            Failure::new("cannot lay out this map").hint("use the table below, or a filter")
        })
    }
}

fn compute(shape: &Shape) -> Layout {
    let graph = run_dagre(shape);
    let node = |(index, width): (usize, &usize)| {
        let placed = graph.node(&index.to_string()).expect("dagre keeps its nodes");
        let x = placed.x.unwrap_or_default();
        let y = placed.y.unwrap_or_default();
        Rect { x: x.round(), y: y.round(), width: *width as f64 }
    };
    let nodes: Vec<_> = shape.node_widths.iter().enumerate().map(node).collect();
    let route = |(index, link): (usize, &Link)| {
        let from = nodes[link.from];
        let to = nodes[link.to];
        let width = link.label_width as f64;
        if link.from == link.to {
            return self_loop(from, loops(&shape.links[..=index], link.from), width);
        }
        let [v, w, name] = [link.from, link.to, index].map(|number| number.to_string());
        let edge = graph.edge(&v, &w, Some(&name)).expect("dagre keeps its edges");
        let x = edge.x.unwrap_or_default();
        let y = edge.y.unwrap_or_default();
        let label = Rect { x: x.round(), y: y.round(), width };
        // Skip the first and last points, which are on the nodes' outlines. `curve` computes the
        // end points itself.
        let inner = edge.points.iter().skip(1).take(edge.points.len().saturating_sub(2));
        let inner: Vec<_> = inner.map(|point| (point.x.round(), point.y.round())).collect();
        Route { path: curve(from, &inner, label, to), label }
    };
    let routes: Vec<_> = shape.links.iter().enumerate().map(route).collect();
    let size = graph.graph_label::<dagre::GraphLabel>().expect("dagre sets the size");
    Layout { width: size.width.ceil(), height: size.height.ceil(), nodes, routes }
}

fn run_dagre(shape: &Shape) -> Graph<NodeLabel, EdgeLabel> {
    let mut graph =
        Graph::with_options(GraphOptions { directed: true, multigraph: true, compound: true });
    for (index, width) in shape.node_widths.iter().enumerate() {
        // Self-loops are drawn in extra space above the node.
        let height = NODE_HEIGHT + 2.0 * LOOP_HEIGHT * loops(&shape.links, index);
        let node = NodeLabel { width: *width as f64, height, ..NodeLabel::default() };
        graph.set_node(index.to_string(), Some(node));
    }
    for (index, link) in shape.links.iter().enumerate().filter(|(_, link)| link.from != link.to) {
        let width = link.label_width as f64;
        let height = LABEL_HEIGHT;
        let edge = EdgeLabel { width, height, labelpos: LabelPos::Center, ..EdgeLabel::default() };
        let name = index.to_string();
        graph.set_edge(link.from.to_string(), link.to.to_string(), Some(edge), Some(&name));
    }
    let options = LayoutOptions {
        rankdir: RankDir::LR,
        nodesep: 14.0,
        edgesep: 8.0,
        ranksep: 56.0,
        marginx: 6.0,
        marginy: 8.0,
        ..LayoutOptions::default()
    };
    dagre::layout(&mut graph, Some(options));
    graph
}

/// The number of edges from `node` to itself.
fn loops(links: &[Link], node: usize) -> f64 {
    links.iter().filter(|link| link.from == node && link.to == node).count() as f64
}

/// A smooth path from the side of one node to the side of another. It is horizontal at each
/// waypoint and behind the label.
fn curve(from: Rect, waypoints: &[(f64, f64)], label: Rect, to: Rect) -> String {
    let direction = (to.x - from.x).signum();
    let side = |node: Rect, sign: f64, next: Option<&(f64, f64)>| {
        let offset = next.map_or(0.0, |(_, y)| ((y - node.y) / 4.0).clamp(-15.0, 15.0));
        (node.x + sign * node.width / 2.0, (node.y + offset).round())
    };
    let mut points = Vec::new();
    for &(x, y) in waypoints {
        let half = if x == label.x { direction * label.width / 2.0 } else { 0.0 };
        points.extend([(x - half, y), (x + half, y)]);
    }
    points.dedup();
    // The line ends where the arrowhead starts.
    let (end_x, end_y) = side(to, -direction, waypoints.last());
    points.push((end_x - direction * ARROW_LENGTH, end_y));
    let (mut x0, mut y0) = side(from, direction, waypoints.first());
    let mut path = format!("M{x0} {y0}");
    for (x, y) in points {
        let middle = f64::midpoint(x0, x);
        let _ = write!(path, "C{middle} {y0} {middle} {y} {x} {y}");
        x0 = x;
        y0 = y;
    }
    path
}

/// The `number`th arc above a node, from 1.
fn self_loop(node: Rect, number: f64, label_width: f64) -> Route {
    let top = node.y - NODE_HEIGHT / 2.0;
    let y = top - LOOP_HEIGHT * number + 6.0;
    let half_width = node.width / 2.0 - 24.0 + 4.0 * number;
    let left = node.x - half_width;
    let right = node.x + half_width;
    let corner = y + 8.0;
    let end = top - ARROW_LENGTH;
    let path = format!("M{right} {top}V{corner}q0 -8 -8 -8H{}q-8 0 -8 8V{end}", left + 8.0);
    Route { path, label: Rect { x: node.x, y, width: label_width } }
}

pub(crate) const NODE_HEIGHT: f64 = 48.0;
pub(crate) const LABEL_HEIGHT: f64 = 22.0;
const LOOP_HEIGHT: f64 = 28.0;
const ARROW_LENGTH: f64 = 8.0;
const MAX_CACHED: usize = 256;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::graph::{MAX_FLOWS, MAX_PEERS};

    #[test]
    fn cyclic_parallel_and_disconnected_graphs_get_separate_nodes_inside_the_canvas() {
        let ring = (0..MAX_FLOWS).map(|n| {
            if n < MAX_PEERS { (n, (n + 1) % MAX_PEERS) } else { (n - MAX_PEERS, MAX_PEERS - 1) }
        });
        let mut graphs = vec![ring.collect(), vec![(0, 0)], [(0, 1), (1, 0), (1, 1)].repeat(4)];
        let mut seed = 1_usize;
        let mut random = |bound: usize| {
            seed = (seed * 48_271) % 2_147_483_647;
            seed % bound
        };
        for nodes in 2..=MAX_PEERS {
            let edges = 1 + random(MAX_FLOWS);
            graphs.push((0..edges).map(|_| (random(nodes), random(nodes))).collect());
        }
        for edges in graphs {
            let count = 1 + edges.iter().map(|(a, b)| *a.max(b)).max().expect("an edge");
            let links = edges.iter().map(|&(from, to)| Link { from, to, label_width: 60 });
            let layout = compute(&Shape { node_widths: vec![128; count], links: links.collect() });
            for (index, a) in layout.nodes.iter().enumerate() {
                let is_apart =
                    |b: &Rect| (a.x - b.x).abs() >= a.width || (a.y - b.y).abs() >= NODE_HEIGHT;
                assert!(layout.nodes[..index].iter().all(is_apart), "{edges:?}");
            }
            for rect in layout.nodes.iter().chain(layout.routes.iter().map(|route| &route.label)) {
                assert!(rect.x > 0.0 && rect.x < layout.width, "{edges:?}");
                assert!(rect.y > 0.0 && rect.y < layout.height, "{edges:?}");
            }
            assert!(layout.routes.iter().all(|route| !route.path.contains("NaN")), "{edges:?}");
        }
    }
}
