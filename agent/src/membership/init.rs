//! `overlayd init`: creates a cluster with this host as its first manager.

use std::sync::Arc;

use api::error::Failure;
use api::types::{InitAnswer, InitRequest, SettingsRequest, TokenRequest};
use codes::ErrorCode;
use gossip::genesis::{self, GenesisParams};
use gossip::{AdmissionChain, Body as _, ClusterLevel, Family, Hlc, Level, PublicKey, Role};

use super::phase::require_unjoined;
use super::start::{MemberSetup, enter};
use super::underlay::{self, identity, reached_at, wanted_advertise};
use crate::cluster::joined::Joined;
use crate::cluster::{nodes, pool, settings, tokens};
use crate::diagnostics::status;
use crate::host::advertise;
use crate::state::Agent;
use gossip::net::unix_ms;

/// Creates a cluster of this one host.
///
/// # Errors
/// The host is already a member, has no address to advertise, a port is taken, or a write fails.
pub(crate) async fn init(agent: &Arc<Agent>, request: InitRequest) -> Result<InitAnswer, Failure> {
    // Fail early, because a running join can hold the lock for minutes.
    require_unjoined(agent)?;
    let _exclusive = agent.membership_lock.write().await;
    require_unjoined(agent)?;
    let recovery = parse_recovery(&request.recovery)?;
    let pool = pool::choose(request.pool.as_deref(), Vec::new()).await?;
    if let Some(may) = &request.workers_may {
        settings::workers_may(may)?;
    }
    if let Some(trusted) = &request.trusted {
        settings::trusted(trusted)?;
    }
    let identity = identity(agent)?;
    let wanted = wanted_advertise(agent, request.advertise.as_deref())?;
    let reached = reached_at(agent, wanted, None, advertise::alone)?;
    let advertise = reached.address;
    underlay::check_vxlan(agent).await?;
    let socket = underlay::bind(agent, advertise.ip(), &identity).await?;
    let name = request.name.unwrap_or_else(|| "overlayd".into());
    let ports = agent.config.ports;
    let defaults = GenesisParams::new(name, recovery, rand::random());
    let params = GenesisParams {
        underlay: if advertise.is_ipv4() { Family::V4 } else { Family::V6 },
        vxlan_port: ports.vxlan,
        wireguard_port: ports.wireguard,
        encrypted_port: ports.encrypted,
        pool4: pool.net(),
        pool4_prefix: pool.prefix(),
        ..defaults
    };
    let now = Hlc::from_unix_ms(unix_ms());
    let (genesis, _) = genesis::create(params, &identity.key, now).map_err(|error| {
        Failure::bad_request(ErrorCode::BadName, "invalid cluster name").because(&error)
    })?;
    let admission_chain = AdmissionChain(vec![genesis.clone()]);
    let records = vec![genesis];
    let entry = MemberSetup {
        socket,
        admission_chain,
        records,
        reached,
        contacts: Vec::new(),
        fresh: true,
    };
    let joined = enter(agent, entry).await?;
    joined.write(vec![ClusterLevel { level: Level::CURRENT }.draft()]).await?;
    let first_settings = SettingsRequest {
        workers_may: request.workers_may,
        encrypted: Some(request.encrypted),
        trusted: request.trusted,
        ..SettingsRequest::default()
    };
    settings::set(&joined, &first_settings).await?;
    let manager_token = mint(&joined, Role::Manager).await?;
    let worker_token = mint(&joined, Role::Worker).await?;
    let state = joined.state();
    let members = joined.members();
    Ok(InitAnswer {
        cluster: status::cluster(&state),
        node: nodes::describe(&joined, joined.id, &state, &members),
        advertise: advertise.to_string(),
        manager_token,
        worker_token,
    })
}

async fn mint(joined: &Joined, role: Role) -> Result<String, Failure> {
    let request = TokenRequest { role: Some(role.as_str().into()), ..TokenRequest::default() };
    Ok(tokens::create(joined, &request).await?.secret)
}

fn parse_recovery(text: &str) -> Result<PublicKey, Failure> {
    let bytes = text.parse::<gossip::Hash>().map_err(|error| {
        Failure::bad_request(ErrorCode::BadRequest, "invalid public recovery key").because(&error)
    })?;
    Ok(PublicKey(*bytes.as_bytes()))
}
