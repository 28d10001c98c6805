//! Signs records for endpoints that do not exist, in place of a host's stopped agent.
//!
//! This process runs the gossip member with the agent's keys and database. The host's kernel still
//! answers probes, so other agents verify, store, program and resolve the endpoints like real ones.

use std::fs;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context, Result};
use desired::macs;
use gossip::net::{self, Config, Handle, Identity, Socket};
use gossip::{
    Body as _, ContainerDetails, EndpointBody, EndpointId, NodeKey, OwnLog, SealKey, trust, wire,
};
use integration::Host;
use tokio::runtime::Runtime;
use tokio::sync::mpsc;

/// A host's gossip member, run by this process.
pub(crate) struct Member {
    gossip: Handle,
    runtime: Runtime,
}

impl Member {
    /// Takes the place of the host's agent, which has stopped.
    pub(crate) fn resume(host: &Host) -> Result<Self> {
        let file = |name: &str| fs::read(host.data_dir().join(name));
        let key = |name| -> Result<[u8; 32]> { Ok(file(name)?.as_slice().try_into()?) };
        let (key, seal) = (key("node.key")?, key("seal.key")?);
        let identity = Identity { key: NodeKey::from_seed(key), seal: SealKey::from_bytes(seal) };
        let admission_chain = wire::decode::<_, { trust::MAX_MESSAGE }>(&file("passport")?)?;
        let advertise = SocketAddr::new(host.address().parse()?, GOSSIP_PORT);
        // The runtime's threads inherit the host's network namespace.
        host.namespace().within(|| {
            let runtime = Runtime::new()?;
            let gossip = runtime.block_on(async {
                let config = Config {
                    socket: Socket::bind(advertise, &identity)?,
                    identity,
                    admission_chain,
                    records: Vec::new(),
                    disk: host.data_dir().join("cluster.redb"),
                    witness: host.run_dir().join("own-log"),
                    boot: None,
                    name: host.name().into(),
                    advertise,
                    others: Vec::new(),
                    contacts: Vec::new(),
                    version: env!("CARGO_PKG_VERSION").into(),
                    rpc: mpsc::channel(1).0,
                };
                let (gossip, _task) = net::start(config, Default::default()).await?;
                let mut own_log = gossip.own_log();
                let confirmed = own_log.wait_for(|own_log| *own_log == OwnLog::Current);
                drop(tokio::time::timeout(LONG, confirmed).await??);
                anyhow::Ok(gossip)
            })?;
            Ok(Self { gossip, runtime })
        })
    }

    /// Writes the endpoints `e0`, `e1` and so on. Their addresses follow those of the host's real
    /// endpoint `template`.
    pub(crate) fn write(
        &self,
        template: EndpointId,
        numbers: Range<usize>,
        details: fn(u32) -> Option<ContainerDetails>,
    ) -> Result<()> {
        let state = self.gossip.state().borrow().clone();
        let template = &state.endpoints.get(&template).context("the real endpoint")?.body;
        let network = &state.networks.get(&template.network).context("its network")?.body;
        let draft = |n: u32| {
            let ipv4 = template.ipv4.map(|ip| Ipv4Addr::from_bits(ip.to_bits() + 1 + n));
            let ipv6 =
                template.ipv6.map(|ip| Ipv6Addr::from_bits(ip.to_bits() + u128::from(1 + n)));
            let seed = std::array::from_fn(|at| n.to_le_bytes().get(at).copied().unwrap_or(0));
            let (id, name) = (EndpointId::bound_to(self.gossip.id(), seed), Some(format!("e{n}")));
            let mac = macs::of_endpoint(network, ipv4, ipv6, [0; 5]);
            let container = details(n).map(Box::new);
            EndpointBody { id, name, mac, ipv4, ipv6, container, ..EndpointBody::clone(template) }
                .draft()
        };
        let numbers: Vec<_> = numbers.map(u32::try_from).collect::<Result<_, _>>()?;
        for batch in numbers.chunks(BATCH) {
            self.runtime.block_on(self.gossip.write(batch.iter().copied().map(draft).collect()))?;
        }
        Ok(())
    }
}

const BATCH: usize = 1_000;
const GOSSIP_PORT: u16 = 7947;
const LONG: Duration = Duration::from_secs(600);
