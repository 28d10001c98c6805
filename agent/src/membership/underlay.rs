//! This host's place on the underlay: the advertised addresses, the interface behind them, and the
//! gossip socket.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use api::error::Failure;
use codes::ErrorCode;
use config::Advertise;
use gossip::net::{self, Socket};
use overlay::kernel::{Kernel, ProbeError};

use crate::cluster::joined::Underlay;
use crate::host::advertise::{self, AdvertiseError, resolve};
use crate::state::Agent;
use crate::storage::data_dir::AdvertiseSetting;

/// The addresses to advertise from the command, or else from the configuration.
///
/// # Errors
/// The text is invalid.
pub(crate) fn wanted_advertise(
    agent: &Agent,
    given: Option<&str>,
) -> Result<Option<Advertise>, Failure> {
    let Some(text) = given else { return Ok(agent.config.advertise.clone()) };
    text.parse().map(Some).map_err(|error: config::ParseValueError| {
        Failure::bad_request(ErrorCode::BadAdvertise, "invalid address or interface to advertise")
            .because(&error)
    })
}

/// The addresses that this host advertises, and the setting that they were resolved from.
pub(crate) struct AdvertisedAddresses {
    pub(super) given: Option<Advertise>,
    /// The preferred address.
    pub(crate) address: SocketAddr,
    /// The other addresses, in order of preference.
    pub(crate) others: Vec<SocketAddr>,
}

impl AdvertisedAddresses {
    /// All addresses, the best first.
    pub(crate) fn addresses(&self) -> Vec<IpAddr> {
        [self.address].iter().chain(&self.others).map(SocketAddr::ip).collect()
    }

    /// The setting to save for the next start.
    pub(crate) fn advertised(&self) -> AdvertiseSetting {
        match &self.given {
            Some(given) => AdvertiseSetting::Given(given.clone()),
            None => AdvertiseSetting::Found(self.address.ip()),
        }
    }
}

/// Resolves `wanted`, or detects an address with `otherwise` if nothing is configured.
///
/// # Errors
/// There is no such address.
pub(crate) fn reached_at(
    agent: &Agent,
    wanted: Option<Advertise>,
    family: Option<gossip::Family>,
    otherwise: impl FnOnce(u16) -> Result<SocketAddr, AdvertiseError>,
) -> Result<AdvertisedAddresses, Failure> {
    let port = gossip_port(agent);
    let found = match &wanted {
        Some(given) => resolve(given, family, port),
        None => otherwise(port).map(|address| vec![address]),
    };
    let found = found.map(|mut all| AdvertisedAddresses {
        given: wanted,
        address: all.remove(0),
        others: all,
    });
    found.map_err(|error| {
        Failure::bad_request(
            ErrorCode::NoAddress,
            "cannot determine the address to advertise to peers",
        )
        .because(&error)
        .hint("specify it with --advertise IP or --advertise INTERFACE")
    })
}

pub(super) fn gossip_port(agent: &Agent) -> u16 {
    let port = agent.config.listen.and_then(|listen| listen.port);
    port.unwrap_or(agent.config.ports.gossip)
}

/// Binds the gossip port on an unjoined host, so that a conflict is detected at startup.
///
/// # Errors
/// The port is taken, or the identity cannot be read.
pub(crate) async fn hold(agent: &Agent) -> Result<(), Failure> {
    let identity = identity(agent)?;
    bind(agent, Ipv4Addr::UNSPECIFIED.into(), &identity).await.map(drop)
}

/// Gives the socket this host's current identity, which closes the previous membership's
/// connections.
///
/// # Errors
/// The identity cannot be read, or no file descriptor is free. The next user of the port binds it
/// again.
pub(crate) async fn renew(agent: &Agent) -> Result<(), Failure> {
    let identity = identity(agent)?;
    let mut held = agent.socket.lock().await;
    if let Some((listen, socket)) = held.take() {
        let renewed = socket.renewed(&identity);
        *held =
            Some((listen, renewed.map_err(|error| Failure::internal(ErrorCode::Port, &error))?));
    }
    Ok(())
}

/// Returns the gossip socket, which outlives memberships and failed joins. It is rebound if the IP
/// family changes.
///
/// # Errors
/// The port is taken, or the address is not this host's.
pub(crate) async fn bind(
    agent: &Agent,
    underlay: IpAddr,
    identity: &net::Identity,
) -> Result<Socket, Failure> {
    let listen = agent.config.listen_address(underlay);
    let mut held = agent.socket.lock().await;
    match held.take() {
        Some((address, socket)) if address == listen => {
            *held = Some((address, socket.clone()));
            return Ok(socket);
        }
        Some((_, socket)) => socket.close(CLOSE).await,
        None => {}
    }
    let socket = Socket::bind(listen, identity).map_err(|error| {
        let port = listen.port();
        let refusal = match &error {
            net::BindError::InUse { .. } => {
                let owner = overlay::kernel::port_owner(port);
                let message = format!("UDP port {port} is taken by {owner}");
                Failure::conflict(ErrorCode::PortTaken, message)
            }
            net::BindError::Refused { .. } => {
                Failure::bad_request(ErrorCode::CannotListen, format!("cannot listen on UDP {listen}"))
                    .because(&error)
            }
        };
        refusal.hint(format!("ss -lunp 'sport = :{port}' shows which process has the port; --listen and ports.gossip choose another port"))
    })?;
    *held = Some((listen, socket.clone()));
    Ok(socket)
}

/// Checks that the VXLAN port is free, before this host becomes a member.
///
/// # Errors
/// The port is taken. The error names the process.
pub(crate) async fn check_vxlan(agent: &Agent) -> Result<(), Failure> {
    for lack in agent.dataplane.kernel.probe(agent.config.ports.vxlan).await {
        if let ProbeError::PortTaken { port, owner } = &lack {
            let message = format!("UDP port {port}, which VXLAN needs, is taken by {owner}");
            return Err(Failure::conflict(ErrorCode::PortTaken, message).hint(
                "stop that process, or set ports.vxlan to another port before overlayd init",
            ));
        }
    }
    Ok(())
}

/// Finds the underlay interface for the advertised addresses. If no interface has one of them, as
/// behind the NAT of a public cloud, it is the interface of the default route.
///
/// # Errors
/// There is no such interface.
pub(crate) async fn detect(kernel: &Kernel, advertised: &[IpAddr]) -> Result<Underlay, Failure> {
    let mut own = Vec::new();
    for address in advertised {
        own.extend(link(kernel, *address).await?);
    }
    if let Some(first) = own.first() {
        let mtu = own.iter().map(|link| link.mtu).min().unwrap_or(first.mtu);
        return Ok(Underlay { mtu, by_route: own.len() > 1, ..*first });
    }
    let here = advertise::alone(0).map(|found| found.ip()).ok();
    let is_same_family = |here: &IpAddr| advertised.iter().any(|at| at.is_ipv4() == here.is_ipv4());
    if let Some(here) = here.filter(is_same_family)
        && let Some(link) = link(kernel, here).await?
    {
        return Ok(link);
    }
    let addresses: Vec<_> = advertised.iter().map(ToString::to_string).collect();
    let message = format!(
        "no interface of this host has the address {}, and there is no default route to a NAT gateway that could have it",
        addresses.join(" or ")
    );
    Err(Failure::bad_request(ErrorCode::NoAddress, message)
        .hint("set --advertise to an address or an interface of this host"))
}

async fn link(kernel: &Kernel, address: IpAddr) -> Result<Option<Underlay>, Failure> {
    let mtu = kernel.underlay_mtu(address).await;
    let mtu = mtu.map_err(|error| Failure::internal(ErrorCode::Observe, &error))?;
    Ok(mtu.map(|mtu| Underlay { address, mtu, by_route: false }))
}

/// This node's keys.
///
/// # Errors
/// They cannot be read or created.
pub(crate) fn identity(agent: &Agent) -> Result<net::Identity, Failure> {
    agent.data_dir.identity().map_err(|error| Failure::internal(ErrorCode::Disk, &error))
}

/// How long connections may take to drain before the port is rebound.
const CLOSE: Duration = Duration::from_secs(2);
