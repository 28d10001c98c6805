//! Creates overlayd's counterparts of Swarm's external networks.

use api::compose::{IMPORTED, PROJECT};
use api::error::Failure;
use api::types::{Network, NetworkRequest};
use codes::ErrorCode;
use compose::{MAX_MTU, MIN_MTU, MTU_OPTION, swarm_mtu};
use types::swarm_api::STACK_NAMESPACE;

use super::Import;
use crate::model::SWARM_DRIVER;
use crate::run::swarm::live::Swarm;
use crate::run::swarm_objects::SwarmNetwork;

/// The networks that belong to no stack, or that another stack uses.
pub(super) fn external(swarm: &Swarm) -> impl Iterator<Item = &SwarmNetwork> {
    swarm.networks.iter().filter(|network| {
        let owner = network.labels.get(STACK_NAMESPACE);
        let mut users = swarm.services.iter().filter(|service| service.is_on(network));
        !network.ingress && (owner.is_none() || users.any(|user| user.stack() != owner))
    })
}

impl Import<'_> {
    pub(super) async fn network(
        &self,
        live: &SwarmNetwork,
        existing: &[Network],
    ) -> Result<(), Failure> {
        let SwarmNetwork { name, driver, .. } = live;
        let mut request = request(live);
        if let Some(own) = existing.iter().find(|own| own.name.eq_ignore_ascii_case(name)) {
            return check_existing(own, &request);
        }
        if driver != SWARM_DRIVER {
            self.warn(&format!(
                "network {name} has the driver {driver}, and is not imported; create it with \
                 `overlayd network create`"
            ));
            return Ok(());
        }
        self.output.answer(&format!("+ network {name}"));
        if let Some(warning) = mtu_warning(live) {
            self.warn(&warning);
        }
        if self.dry_run {
            return Ok(());
        }
        let Err(refusal) = self.client.create_network(&request).await else { return Ok(()) };
        if !refusal.has_code(ErrorCode::SubnetTaken) && !refusal.has_code(ErrorCode::HostInRange) {
            return Err(refusal.into());
        }
        self.warn(&format!("network {name} gets another subnet than in Swarm: {refusal}"));
        request.subnets.clear();
        request.ip_ranges.clear();
        self.client.create_network(&request).await?;
        Ok(())
    }
}

/// The subnet stays, because lists of trusted proxies often name it.
fn request(live: &SwarmNetwork) -> NetworkRequest {
    let mut labels = live.labels.clone();
    labels.insert(IMPORTED.into(), "true".into());
    // The stack that defines the network must be able to deploy it.
    if let Some(stack) = labels.remove(STACK_NAMESPACE) {
        labels.insert(PROJECT.into(), stack.to_lowercase());
    }
    let pools = &live.ipam.config;
    NetworkRequest {
        name: live.name.clone(),
        subnets: pools.iter().filter_map(|pool| pool.subnet.parse().ok()).collect(),
        ip_ranges: pools.iter().filter_map(|pool| pool.ip_range.parse().ok()).collect(),
        ipv6: Some(live.ipv6),
        internal: live.internal,
        encrypted: is_encrypted(live).then_some(true),
        mtu: interface_mtu(live).and_then(|mtu| u16::try_from(mtu.clamp(MIN_MTU, MAX_MTU)).ok()),
        labels,
        ..NetworkRequest::default()
    }
}

/// Swarm ignores the option's value.
fn is_encrypted(live: &SwarmNetwork) -> bool {
    live.options.contains_key("encrypted")
}

/// The MTU of the network's interfaces in Swarm, unless it is the default.
fn interface_mtu(live: &SwarmNetwork) -> Option<u32> {
    let underlay_mtu = live.options.get(MTU_OPTION)?.parse().ok()?;
    swarm_mtu(underlay_mtu, is_encrypted(live))
}

/// A warning if overlayd does not support the MTU that the network has in Swarm.
fn mtu_warning(live: &SwarmNetwork) -> Option<String> {
    let in_swarm = interface_mtu(live)?;
    let mtu = in_swarm.clamp(MIN_MTU, MAX_MTU);
    if mtu == in_swarm {
        return None;
    }
    Some(format!(
        "network {} has the MTU {in_swarm} after Swarm's overhead, but the MTU must be from \
         {MIN_MTU} to {MAX_MTU}; using {mtu}",
        live.name
    ))
}

/// Refuses a network that would drop a restriction of Swarm's.
fn check_existing(own: &Network, wanted: &NetworkRequest) -> Result<(), Failure> {
    let name = &own.name;
    let (lacking, command) = if wanted.internal && !own.internal {
        ("internal", format!("rm {name}"))
    } else if wanted.encrypted == Some(true) && !own.encrypted {
        ("encrypted", format!("update {name} --encrypted"))
    } else {
        return Ok(());
    };
    Err(Failure::new(format!("network {name} is {lacking} in Swarm, but not in this cluster"))
        .hint(format!("run `overlayd network {command}`, and import again")))
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn a_network_keeps_its_restrictions_subnet_and_stack() -> serde_json::Result<()> {
        let wanted = request(&from_value(json!({
            "Internal": true,
            "IPAM": {"Config": [{"Subnet": "10.0.1.0/24"}]},
            "Options": {"encrypted": "false"},
            "Labels": {STACK_NAMESPACE: "Edge"},
        }))?);
        assert!(wanted.internal);
        assert_eq!(wanted.encrypted, Some(true));
        assert_eq!(json!(wanted.subnets), json!(["10.0.1.0/24"]));
        assert_eq!(wanted.labels[PROJECT], "edge");
        Ok(())
    }

    #[test]
    fn a_network_gets_the_mtu_of_swarms_interfaces() -> serde_json::Result<()> {
        for (options, expected) in [
            (json!({MTU_OPTION: "1450"}), Some(1400)),
            (json!({MTU_OPTION: "1450", "encrypted": ""}), Some(1372)),
            (json!({MTU_OPTION: "1300"}), Some(1280)),
            (json!({MTU_OPTION: "0"}), None),
        ] {
            let live: SwarmNetwork = from_value(json!({"Options": options}))?;
            assert_eq!(request(&live).mtu, expected, "{options}");
            assert_eq!(mtu_warning(&live).is_some(), expected == Some(1280), "{options}");
        }
        Ok(())
    }
}
