//! Converts an engine's port mappings to requests for published ports.

use api::types::{PortRequest, Protocol, Published};
use serde::Deserialize;

/// A port mapping in CNI's or netavark's format.
#[derive(Debug, Deserialize)]
pub struct PortMapping {
    /// 0 selects any free port.
    #[serde(default, alias = "hostPort")]
    host_port: u16,
    #[serde(alias = "containerPort")]
    container_port: u16,
    /// A comma-separated list. The default is `tcp`.
    #[serde(default)]
    protocol: String,
    /// Empty means all addresses.
    #[serde(default, alias = "hostIP")]
    host_ip: String,
    /// The number of consecutive ports.
    #[serde(default)]
    range: u16,
}

/// Why a port mapping is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PortMappingError {
    /// The protocol is neither TCP nor UDP.
    #[error("cannot publish {0} ports: only tcp and udp are supported")]
    Protocol(String),
    /// The host IP cannot be parsed.
    #[error("invalid host IP {0:?} in a port mapping")]
    Address(String),
}

impl PortMapping {
    /// One request per protocol.
    ///
    /// # Errors
    /// See [`PortMappingError`].
    pub fn requests(&self) -> Result<Vec<PortRequest>, PortMappingError> {
        let host_ip = match self.host_ip.as_str() {
            "" => None,
            text => Some(text.parse().map_err(|_| PortMappingError::Address(text.to_owned()))?),
        };
        let published = match self.host_port {
            0 => Published::Dynamic,
            port => Published::Fixed(port),
        };
        let request = |protocol: &str| {
            let protocol = match protocol.to_lowercase().as_str() {
                "" | "tcp" => Protocol::Tcp,
                "udp" => Protocol::Udp,
                other => return Err(PortMappingError::Protocol(other.to_owned())),
            };
            let count = self.range.max(1);
            let port = PortRequest::to(self.container_port);
            Ok(PortRequest { published, protocol, host_ip, count, ..port })
        };
        self.protocol.split(',').map(request).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn cni_and_netavark_mappings_give_the_same_requests() {
        let asked = |mapping: Value| {
            let mapping: PortMapping = serde_json::from_value(mapping).expect("well formed");
            mapping.requests()
        };
        let web = PortRequest { published: Published::Fixed(8080), ..PortRequest::to(80) };
        let cni = json!({"hostPort": 8080, "containerPort": 80, "protocol": "tcp"});
        assert_eq!(asked(cni), Ok(vec![web.clone()]));
        let netavark = json!({
            "container_port": 80, "host_ip": "", "host_port": 8080, "protocol": "tcp,udp", "range": 2,
        });
        let two = PortRequest { count: 2, ..web };
        let udp = PortRequest { protocol: Protocol::Udp, ..two.clone() };
        assert_eq!(asked(netavark), Ok(vec![two, udp]));

        let sctp = json!({"containerPort": 80, "protocol": "SCTP"});
        assert_eq!(asked(sctp), Err(PortMappingError::Protocol("sctp".into())));
        let nowhere = json!({"containerPort": 80, "hostIP": "x"});
        assert_eq!(asked(nowhere), Err(PortMappingError::Address("x".into())));
    }
}
