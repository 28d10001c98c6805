//! Builds the result of ADD in the requested CNI version, extending the result of earlier plugins.

use std::net::IpAddr;

use serde_json::{Map, Value, json};

use super::config::{Config, Dns};
use super::error::CniError;
use crate::{AttachedEndpoint, Attachment, NAME_SERVER};

/// The inputs to the result of ADD.
pub(super) struct AddResult<'a> {
    pub(super) attachment: &'a Attachment,
    pub(super) netns: &'a str,
    pub(super) attached: &'a AttachedEndpoint,
    pub(super) dns: &'a Dns,
}

impl AddResult<'_> {
    /// `prevResult` with this attachment added.
    pub(super) fn result(&self, config: &Config) -> Result<Value, CniError> {
        let AttachedEndpoint { endpoint, network, inside } = self.attached;
        let mut result = config.prev_result()?.unwrap_or_default();
        result.insert("cniVersion".into(), config.version().into());
        let interfaces = list(&mut result, "interfaces");
        let index = interfaces.len();
        let mut interface = json!({
            "name": self.attachment.ifname,
            "mac": endpoint.mac,
            "sandbox": self.netns,
        });
        if let Some(mtu) = network.mtu.filter(|_| config.at_least("1.1.0")) {
            interface["mtu"] = mtu.into();
        }
        interfaces.push(interface);
        let ours = inside.addresses.iter().filter(|a| endpoint.ips.contains(&a.addr()));
        list(&mut result, "ips").extend(ours.map(|address| {
            let mut ip = json!({"address": address.to_string(), "interface": index});
            let of_its_family = |g: &&IpAddr| g.is_ipv4() == address.addr().is_ipv4();
            if let Some(gateway) = network.network.gateways.iter().find(of_its_family) {
                ip["gateway"] = gateway.to_string().into();
            }
            if !config.at_least("1.0.0") {
                ip["version"] = if address.addr().is_ipv4() { "4" } else { "6" }.into();
            }
            ip
        }));
        list(&mut result, "routes").extend(inside.gateways.iter().map(|gateway| {
            let dst = if gateway.is_ipv4() { "0.0.0.0/0" } else { "::/0" };
            json!({"dst": dst, "gw": gateway.to_string()})
        }));
        self.merge_dns(&mut result);
        Ok(result.into())
    }

    /// Adds the DNS settings to those of earlier plugins, with the sandbox's DNS server first.
    fn merge_dns(&self, result: &mut Map<String, Value>) {
        let dns = result.entry("dns").or_insert_with(|| json!({}));
        if !dns.is_object() {
            *dns = json!({});
        }
        let dns = dns.as_object_mut().expect("the type was just checked");
        list(dns, "nameservers").insert(0, NAME_SERVER.into());
        if let Some(domain) = &self.dns.domain {
            dns.insert("domain".into(), domain.clone().into());
        }
        for (key, given) in [("search", &self.dns.search), ("options", &self.dns.options)] {
            if !given.is_empty() {
                list(dns, key).extend(given.iter().cloned().map(Value::from));
            }
        }
    }
}

/// The list at `key`, made if there is none.
fn list<'a>(map: &'a mut Map<String, Value>, key: &str) -> &'a mut Vec<Value> {
    let value = map.entry(key).or_insert_with(|| json!([]));
    if !value.is_array() {
        *value = json!([]);
    }
    value.as_array_mut().expect("the type was just checked")
}
