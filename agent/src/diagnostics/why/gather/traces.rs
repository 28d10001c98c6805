//! Holds this host's nftables traces while the client's host repeats its probes.

use std::collections::BTreeMap;
use std::time::Duration;

use api::error::Chain;
use futures_util::future::join_all;
use overlay::NetnsKey;
use overlay::kernel::netns::Netns;
use overlay::kernel::{Trace, TraceReport, TracedDrop, TracedProbe};
use tokio::sync::Mutex;

use super::{open_sandbox, transport};
use crate::cluster::joined::Joined;
use crate::cluster::rpc::Call;
use crate::diagnostics::why::facts::{MAX_SERVERS, RuleDrop, Table, TraceFacts, TraceQuery};

pub(crate) const TRACE: Call<TraceQuery, Vec<Result<TraceFacts, String>>> = Call::new("why_trace");

/// Starts traces, or finishes them and returns what they saw. Unfinished traces expire.
pub(crate) async fn trace(joined: &Joined, query: &TraceQuery) -> Vec<Result<TraceFacts, String>> {
    let (nonce, mut running) = (query.nonce, RUNNING.lock().await);
    if query.start.is_empty() {
        let traces = running.remove(&nonce).unwrap_or_default();
        drop(running);
        return join_all(traces.into_iter().map(finish)).await;
    }
    if running.len() < MAX_RUNNING {
        // Besides the servers, there are the client, the network and the host.
        let tables = query.start.iter().take(MAX_SERVERS + 3);
        running.insert(nonce, join_all(tables.map(|table| start(joined, query, *table))).await);
        tokio::spawn(async move {
            tokio::time::sleep(LIFETIME).await;
            RUNNING.lock().await.remove(&nonce);
        });
    }
    Vec::new()
}

async fn start(joined: &Joined, query: &TraceQuery, table: Table) -> Started {
    let netns = match table {
        Table::Host => Netns::current().map_err(|error| error.to_string())?,
        Table::Sandbox(id) => open_sandbox(joined, id).map_err(|failure| failure.message)?.1,
        Table::Network => {
            let vni = query.network.and_then(|id| Some(joined.state().networks.get(&id)?.body.vni));
            let key = NetnsKey::Network(vni.ok_or("the network is unknown")?);
            let netns = joined.host.kernel.mounts().path(&key).and_then(|path| Netns::open(&path));
            netns.map_err(|error| Chain(&error).to_string())?
        }
    };
    let probe = TracedProbe {
        transport: query.ports.map(|_| transport(query.protocol)),
        client_ports: query.first_port..=query.first_port.saturating_add(MAX_SERVERS as u16),
        server_ports: query.ports.into_iter().flat_map(<[u16; 2]>::from).collect(),
    };
    Trace::start(&netns, &probe).await.map_err(|error| Chain(&error).to_string())
}

async fn finish(trace: Started) -> Result<TraceFacts, String> {
    let TraceReport { saw_request, saw_reply, is_complete, drops, .. } = trace?.finish().await;
    let describe = |TracedDrop { table, chain, rule, is_reply, is_ours, .. }| RuleDrop {
        chain: format!("chain {chain} of table {table}"),
        rule,
        is_reply,
        is_ours,
    };
    Ok(TraceFacts {
        saw_request,
        saw_reply,
        is_complete,
        drops: drops.into_iter().map(describe).collect(),
    })
}

type Started = Result<Trace, String>;

/// The running traces, by the nonce of their diagnosis.
static RUNNING: Mutex<BTreeMap<[u8; 16], Vec<Started>>> = Mutex::const_new(BTreeMap::new());
const MAX_RUNNING: usize = 16;
const LIFETIME: Duration = Duration::from_secs(15);
