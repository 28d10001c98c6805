//! The messages of Docker's network driver and IPAM plugin protocols. This module does no I/O.
//!
//! Docker posts to `/<method>` on the plugin socket (`libnetwork/docs/remote.md`, `ipam.md`). An
//! unknown method must get a 404, and a failure is `{"Err": "…"}`. There are three kinds of
//! methods:
//!
//! - Static ones, which the [keeper](crate) answers itself ([`static_reply`]).
//! - Removals, which the keeper acknowledges immediately and delivers to the agent once the agent
//!   is running ([`is_removal`]).
//! - All others, which the agent answers ([`parse`]).

use std::collections::BTreeMap;
use std::net::IpAddr;

use api::types::{PortRequest, Protocol, Published};
use ipnet::IpNet;
pub use keeper_types::CREATED_IN_LABEL;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, json};
use types::EndpointId;

/// Name of the driver, which is the name of the plugin's socket.
pub const DRIVER: &str = "overlayd";
/// The label that links a Docker network created by this node to its cluster network. It is not an
/// option, because Compose compares options.
pub const NETWORK: &str = "overlayd.network";
/// The option that encrypts a network, as for Docker's overlay driver.
pub const ENCRYPTED: &str = "encrypted";
/// The option that sets a network's MTU.
pub const MTU: &str = "com.docker.network.driver.mtu";
/// The options that enable a network's IP families, like `--ipv4` and `--ipv6`.
pub const FAMILIES: [&str; 2] =
    ["com.docker.network.enable_ipv4", "com.docker.network.enable_ipv6"];
/// The endpoint option that names the container's interface.
pub const IFNAME: &str = "com.docker.network.endpoint.ifname";

/// The method that unpublishes a container's ports.
pub const UNPUBLISH: &str = "NetworkDriver.RevokeExternalConnectivity";
/// The method that removes an endpoint from its sandbox, which also unpublishes its ports.
pub const LEAVE: &str = "NetworkDriver.Leave";
/// The method that asks for an endpoint's details. Docker calls it after each `Join`, and before a
/// new container's process starts.
pub const ENDPOINT_INFO: &str = "NetworkDriver.EndpointOperInfo";

/// A call that the agent handles.
#[derive(Debug, PartialEq)]
pub enum Call {
    /// Create a network.
    CreateNetwork(CreateNetwork),
    /// Delete a network.
    DeleteNetwork(NetworkRef),
    /// Create a container's endpoint.
    CreateEndpoint(CreateEndpoint),
    /// Add the endpoint to its sandbox.
    Join(Join),
    /// Describe the endpoint. The keeper ignores the agent's reply.
    EndpointInfo(EndpointRef),
    /// Publish the endpoint's ports.
    Publish(Publish),
    /// Unpublish the endpoint's ports.
    Unpublish(EndpointRef),
    /// Remove the endpoint from its sandbox.
    Leave(EndpointRef),
    /// Delete the endpoint.
    DeleteEndpoint(EndpointRef),
    /// Allocate a subnet.
    RequestPool(RequestPool),
    /// Release a subnet.
    ReleasePool(PoolRef),
    /// Allocate an address.
    RequestAddress(AddressRef),
    /// Release an address.
    ReleaseAddress(AddressRef),
}

impl Call {
    /// The endpoint that the call applies to, if any.
    pub fn endpoint_mut(&mut self) -> Option<&mut EndpointId> {
        match self {
            Self::CreateEndpoint(CreateEndpoint { at, .. })
            | Self::Join(Join { at, .. })
            | Self::Publish(Publish { at, .. })
            | Self::EndpointInfo(at)
            | Self::Unpublish(at)
            | Self::Leave(at)
            | Self::DeleteEndpoint(at) => Some(&mut at.endpoint),
            _ => None,
        }
    }
}

/// `NetworkDriver.CreateNetwork`.
#[derive(Debug, PartialEq, Deserialize)]
pub struct CreateNetwork {
    /// Docker's id of the network.
    #[serde(rename = "NetworkID")]
    pub network: String,
    /// The options. The user's are under `com.docker.network.generic`.
    #[serde(rename = "Options", default, deserialize_with = "or_default")]
    pub options: BTreeMap<String, Value>,
    /// The IPv4 pools.
    #[serde(rename = "IPv4Data", default, deserialize_with = "or_default")]
    pub ipv4: Vec<PoolData>,
    /// The IPv6 pools.
    #[serde(rename = "IPv6Data", default, deserialize_with = "or_default")]
    pub ipv6: Vec<PoolData>,
}

/// A pool of a network.
#[derive(Debug, Default, PartialEq, Deserialize)]
pub struct PoolData {
    /// The IPAM driver's address space. overlayd's is [`SPACE`].
    #[serde(rename = "AddressSpace", default)]
    pub space: String,
    /// The subnet.
    #[serde(rename = "Pool", default)]
    pub pool: String,
}

/// The body of a call that names a network.
#[derive(Debug, PartialEq, Deserialize)]
pub struct NetworkRef {
    /// Docker's id of the network.
    #[serde(rename = "NetworkID")]
    pub network: String,
}

/// `NetworkDriver.CreateEndpoint`.
#[derive(Debug, PartialEq, Deserialize)]
pub struct CreateEndpoint {
    /// The endpoint that the call applies to.
    #[serde(flatten)]
    pub at: EndpointRef,
    /// The addresses that Docker has chosen.
    #[serde(rename = "Interface", default, deserialize_with = "or_default")]
    pub interface: Interface,
    /// The endpoint's driver options, among others.
    #[serde(rename = "Options", default, deserialize_with = "or_default")]
    pub options: BTreeMap<String, Value>,
}

impl CreateEndpoint {
    /// The requested name of the container's interface.
    pub fn ifname(&self) -> Option<&str> {
        self.options.get(IFNAME)?.as_str().filter(|name| !name.is_empty())
    }
}

/// `NetworkDriver.ProgramExternalConnectivity`.
#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct Publish {
    /// The endpoint that the call applies to.
    #[serde(flatten)]
    pub at: EndpointRef,
    /// The options, which include the container's port bindings.
    #[serde(rename = "Options", default, deserialize_with = "or_default")]
    options: BTreeMap<String, Value>,
}

impl Publish {
    /// The host ports to forward to the endpoint.
    ///
    /// # Errors
    /// The port bindings cannot be parsed.
    pub fn ports(&self) -> Result<Vec<PortRequest>, serde_json::Error> {
        let given = self.options.get("com.docker.network.portmap").cloned().unwrap_or_default();
        let bindings: Option<Vec<PortBinding>> = serde_json::from_value(given)?;
        Ok(bindings.unwrap_or_default().into_iter().map(Into::into).collect())
    }
}

/// A container port and the host ports that may forward to it (libnetwork's `types.PortBinding`).
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct PortBinding {
    /// The IP protocol number.
    proto: u8,
    port: u16,
    /// The host address; `None` for all addresses.
    #[serde(rename = "HostIP", default, deserialize_with = "ip")]
    host_ip: Option<IpAddr>,
    /// The host port; 0 for any free port.
    #[serde(default)]
    host_port: u16,
    /// The end of the range from which to pick the host port.
    #[serde(default)]
    host_port_end: u16,
}

impl From<PortBinding> for PortRequest {
    fn from(binding: PortBinding) -> Self {
        let PortBinding { host_ip, host_port: first, host_port_end: last, .. } = binding;
        let published = match first {
            0 => Published::Dynamic,
            _ if last > first => Published::OneOf(first, last),
            _ => Published::Fixed(first),
        };
        let protocol = match binding.proto {
            6 => Protocol::Tcp,
            17 => Protocol::Udp,
            // Docker's only other protocol.
            _ => Protocol::Sctp,
        };
        Self { published, protocol, host_ip, ..Self::to(binding.port) }
    }
}

/// An interface's addresses. Unset fields are empty strings.
#[derive(Debug, Default, PartialEq, Deserialize)]
pub struct Interface {
    /// IPv4, with its prefix.
    #[serde(rename = "Address", default)]
    pub ipv4: String,
    /// IPv6, with its prefix.
    #[serde(rename = "AddressIPv6", default)]
    pub ipv6: String,
    /// Its MAC.
    #[serde(rename = "MacAddress", default)]
    pub mac: String,
}

/// An endpoint of a network.
#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct EndpointRef {
    /// Docker's id of its network.
    #[serde(rename = "NetworkID")]
    pub network: String,
    /// The endpoint's ID: the first 16 of the 32 random bytes in Docker's ID.
    #[serde(rename = "EndpointID", deserialize_with = "endpoint_id")]
    pub endpoint: EndpointId,
}

/// `NetworkDriver.Join`.
#[derive(Debug, PartialEq, Deserialize)]
pub struct Join {
    /// The endpoint that the call applies to.
    #[serde(flatten)]
    pub at: EndpointRef,
    /// Where the sandbox's namespace will be mounted, some time after the answer.
    #[serde(rename = "SandboxKey")]
    pub sandbox_key: String,
}

/// `IpamDriver.RequestPool`.
#[derive(Debug, PartialEq, Deserialize)]
pub struct RequestPool {
    /// The requested subnet; empty for any.
    #[serde(rename = "Pool", default)]
    pub pool: String,
    /// `--ip-range`.
    #[serde(rename = "SubPool", default)]
    pub sub_pool: String,
    /// `--ipam-opt`.
    #[serde(rename = "Options", default, deserialize_with = "or_default")]
    pub options: BTreeMap<String, String>,
    /// Whether it is IPv6.
    #[serde(rename = "V6", default)]
    pub v6: bool,
}

/// The body of a call that names an address pool.
#[derive(Debug, PartialEq, Deserialize)]
pub struct PoolRef {
    /// Our id of the pool.
    #[serde(rename = "PoolID")]
    pub pool: String,
}

/// An address in a pool. An empty address requests any free one.
#[derive(Debug, PartialEq, Deserialize)]
pub struct AddressRef {
    /// Our id of the pool.
    #[serde(rename = "PoolID")]
    pub pool: String,
    /// The address.
    #[serde(rename = "Address", default)]
    pub address: String,
    /// The options, which indicate a request for the gateway.
    #[serde(rename = "Options", default, deserialize_with = "or_default")]
    pub options: BTreeMap<String, String>,
}

impl AddressRef {
    /// Whether this requests the gateway's address.
    pub fn is_gateway(&self) -> bool {
        self.options.get("RequestAddressType").is_some_and(|t| t == "com.docker.network.gateway")
    }

    /// The address that is asked for; `None` if any will do.
    ///
    /// # Errors
    /// It is not an IP address.
    pub fn requested_address(&self) -> Result<Option<IpAddr>, std::net::AddrParseError> {
        let bare = self.address.split('/').next().unwrap_or_default();
        if bare.is_empty() { Ok(None) } else { bare.parse().map(Some) }
    }
}

/// Why a call cannot be parsed.
#[derive(Debug, thiserror::Error)]
pub enum ParseError {
    /// No such method: 404.
    #[error("unknown method {0}")]
    Unknown(String),
    /// The body is malformed.
    #[error("cannot parse the body of {method}")]
    Body {
        /// The method.
        method: String,
        /// The cause.
        source: serde_json::Error,
    },
}

/// The static reply to a method; `None` if the method needs the agent or is unknown.
pub fn static_reply(method: &str) -> Option<Value> {
    Some(match method {
        "Plugin.Activate" => json!({ "Implements": ["NetworkDriver", "IpamDriver"] }),
        // The scope is local because Swarm managers do not know this cluster. Connectivity still
        // spans all hosts.
        "NetworkDriver.GetCapabilities" => json!({
            "Scope": "local", "ConnectivityScope": "global",
        }),
        "IpamDriver.GetCapabilities" => json!({
            "RequiresMACAddress": false, "RequiresRequestReplay": false,
        }),
        "IpamDriver.GetDefaultAddressSpaces" => json!({
            "LocalDefaultAddressSpace": SPACE, "GlobalDefaultAddressSpace": SPACE,
        }),
        // These report Swarm's nodes and keys, which overlayd does not use.
        "NetworkDriver.DiscoverNew" | "NetworkDriver.DiscoverDelete" => json!({}),
        _ => return None,
    })
}

/// Whether a method is a removal, which can be acknowledged before it is done and cannot fail.
pub fn is_removal(method: &str) -> bool {
    matches!(
        method,
        UNPUBLISH
            | LEAVE
            | "NetworkDriver.DeleteEndpoint"
            | "IpamDriver.ReleaseAddress"
            | "IpamDriver.ReleasePool"
    )
}

/// Parses a call that the agent handles.
///
/// # Errors
/// See [`ParseError`].
pub fn parse(method: &str, body: &[u8]) -> Result<Call, ParseError> {
    let read = |call: fn(&[u8]) -> Result<Call, serde_json::Error>| {
        call(body).map_err(|source| ParseError::Body { method: method.into(), source })
    };
    match method {
        "NetworkDriver.CreateNetwork" => read(|b| json(b).map(Call::CreateNetwork)),
        "NetworkDriver.DeleteNetwork" => read(|b| json(b).map(Call::DeleteNetwork)),
        "NetworkDriver.CreateEndpoint" => read(|b| json(b).map(Call::CreateEndpoint)),
        "NetworkDriver.Join" => read(|b| json(b).map(Call::Join)),
        "NetworkDriver.ProgramExternalConnectivity" => read(|b| json(b).map(Call::Publish)),
        ENDPOINT_INFO => read(|b| json(b).map(Call::EndpointInfo)),
        UNPUBLISH => read(|b| json(b).map(Call::Unpublish)),
        LEAVE => read(|b| json(b).map(Call::Leave)),
        "NetworkDriver.DeleteEndpoint" => read(|b| json(b).map(Call::DeleteEndpoint)),
        "IpamDriver.RequestPool" => read(|b| json(b).map(Call::RequestPool)),
        "IpamDriver.ReleasePool" => read(|b| json(b).map(Call::ReleasePool)),
        "IpamDriver.RequestAddress" => read(|b| json(b).map(Call::RequestAddress)),
        "IpamDriver.ReleaseAddress" => read(|b| json(b).map(Call::ReleaseAddress)),
        _ => Err(ParseError::Unknown(method.into())),
    }
}

/// A failure reply. Docker reads `Err` from network drivers and plugins, and `Error` from IPAM
/// drivers.
pub fn failure(message: impl std::fmt::Display) -> Value {
    let message = message.to_string();
    json!({ "Err": message, "Error": message })
}

/// The answer to [`Call::Join`].
#[derive(Debug, Serialize)]
pub struct JoinReply {
    /// The interface that Docker moves into the sandbox, and its name prefix there.
    #[serde(rename = "InterfaceName")]
    pub interface: InterfaceName,
    /// The IPv4 gateway. If there is one, Docker does not add its own gateway bridge.
    #[serde(rename = "Gateway", skip_serializing_if = "Option::is_none")]
    pub gateway: Option<IpAddr>,
    /// The IPv6 gateway.
    #[serde(rename = "GatewayIPv6", skip_serializing_if = "Option::is_none")]
    pub gateway6: Option<IpAddr>,
    /// Routes that Docker adds with the interface.
    #[serde(rename = "StaticRoutes", skip_serializing_if = "Vec::is_empty")]
    pub static_routes: Vec<StaticRoute>,
}

/// Part of [`JoinReply`].
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct StaticRoute {
    destination: IpNet,
    route_type: u8,
}

impl StaticRoute {
    /// An on-link route (libnetwork's `types.CONNECTED`).
    pub fn connected(destination: IpNet) -> Self {
        Self { destination, route_type: 1 }
    }
}

/// Part of [`JoinReply`].
#[derive(Debug, Serialize)]
pub struct InterfaceName {
    /// Its name in the host's namespace.
    #[serde(rename = "SrcName")]
    pub source: String,
    /// The prefix of its name in the sandbox. Docker appends a number.
    #[serde(rename = "DstPrefix")]
    pub prefix: String,
}

/// Parses an address with a prefix length; `None` for an empty string.
///
/// # Errors
/// The text is malformed.
pub fn address(text: &str) -> Result<Option<IpAddr>, ipnet::AddrParseError> {
    if text.is_empty() { Ok(None) } else { text.parse::<IpNet>().map(|net| Some(net.addr())) }
}

/// Derives an endpoint ID from the first half of Docker's.
pub fn endpoint(docker_id: &str) -> Option<EndpointId> {
    half(docker_id).map(EndpointId::from_bytes)
}

/// The first 16 of the 32 random bytes in a Docker ID.
pub fn half(docker_id: &str) -> Option<[u8; 16]> {
    let bytes = data_encoding::HEXLOWER_PERMISSIVE.decode(docker_id.get(..32)?.as_bytes()).ok()?;
    bytes.try_into().ok()
}

fn endpoint_id<'de, D: Deserializer<'de>>(deserializer: D) -> Result<EndpointId, D::Error> {
    let text = String::deserialize(deserializer)?;
    endpoint(&text)
        .ok_or_else(|| serde::de::Error::custom(format!("{text:?} is not a valid endpoint ID")))
}

/// Deserializes an IP address, with `None` for an empty string.
fn ip<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<IpAddr>, D::Error> {
    let text: String = or_default(deserializer)?;
    let parsed = (!text.is_empty()).then(|| text.parse().map_err(serde::de::Error::custom));
    parsed.transpose()
}

/// Deserializes `null` as the default value, because Go encodes nil maps and slices as `null`.
fn or_default<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de> + Default,
{
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

fn json<T: DeserializeOwned>(body: &[u8]) -> Result<T, serde_json::Error> {
    serde_json::from_slice(body)
}

/// Name of our address space.
pub const SPACE: &str = "overlayd";

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const METHODS: [&str; 13] = [
        "NetworkDriver.CreateNetwork",
        "NetworkDriver.DeleteNetwork",
        "NetworkDriver.CreateEndpoint",
        "NetworkDriver.Join",
        "NetworkDriver.EndpointOperInfo",
        "NetworkDriver.ProgramExternalConnectivity",
        "NetworkDriver.RevokeExternalConnectivity",
        "NetworkDriver.Leave",
        "NetworkDriver.DeleteEndpoint",
        "IpamDriver.RequestPool",
        "IpamDriver.ReleasePool",
        "IpamDriver.RequestAddress",
        "IpamDriver.ReleaseAddress",
    ];

    #[test]
    fn docker_requests_are_parsed() {
        let id = "0123456789abcdef".repeat(4);
        let body = json!({
            "NetworkID": "n", "EndpointID": id, "Options": null,
            "Interface": {"Address": "10.1.0.5/24", "AddressIPv6": "", "MacAddress": ""},
        });
        let call = parse("NetworkDriver.CreateEndpoint", body.to_string().as_bytes());
        let Ok(Call::CreateEndpoint(call)) = call else { panic!("{call:?}") };
        assert_eq!(Some(call.at.endpoint), endpoint(&id));
        assert_eq!(address(&call.interface.ipv4).expect("one"), Some([10, 1, 0, 5].into()));
        assert_eq!(address(&call.interface.ipv6).expect("none"), None);

        let gateway = json!({
            "PoolID": "p", "Address": "10.1.0.1",
            "Options": {"RequestAddressType": "com.docker.network.gateway"},
        });
        let call = parse("IpamDriver.RequestAddress", gateway.to_string().as_bytes());
        let Ok(Call::RequestAddress(call)) = call else { panic!("{call:?}") };
        assert!(call.is_gateway());
        assert_eq!(call.requested_address().expect("one"), Some([10, 1, 0, 1].into()));
        let any = parse("IpamDriver.RequestAddress", br#"{"PoolID":"p","Options":null}"#);
        let Ok(Call::RequestAddress(any)) = any else { panic!("{any:?}") };
        assert!(!any.is_gateway() && any.requested_address().expect("none").is_none());
    }

    #[test]
    fn ports_are_those_that_docker_run_was_given() {
        let ports = |given: Value| {
            let options = [("com.docker.network.portmap".to_owned(), given)].into();
            let at = EndpointRef { network: "n".into(), endpoint: EndpointId::from_bytes([1; 16]) };
            Publish { at, options }.ports()
        };
        let given = json!([
            {"Proto": 6, "IP": "", "Port": 80, "HostIP": "", "HostPort": 8080, "HostPortEnd": 8080},
            {"Proto": 17, "IP": "", "Port": 53, "HostIP": "::1", "HostPort": 53, "HostPortEnd": 53},
            {"Proto": 6, "IP": "", "Port": 81, "HostIP": "", "HostPort": 8000, "HostPortEnd": 8010},
            {"Proto": 6, "IP": "", "Port": 82, "HostIP": "", "HostPort": 0, "HostPortEnd": 0},
        ]);
        let typed = ["8080:80", "[::1]:53:53/udp", "8000-8010:81", "82"];
        let typed = typed.map(|port| compose::parse_port(port).expect("a port"));
        assert_eq!(ports(given).expect("as Docker says it"), typed);
        assert_eq!(ports(Value::Null).expect("none"), []);
        assert!(ports(json!([{"Port": "http"}])).is_err());
    }

    #[test]
    fn every_method_is_of_one_kind() {
        for method in METHODS {
            assert!(static_reply(method).is_none(), "{method}");
            let odd = r#"{"NetworkID": 5, "EndpointID": [], "PoolID": {}, "V6": "yes"}"#;
            for body in ["{", "null", "5", odd] {
                let parsed = parse(method, body.as_bytes());
                assert!(matches!(parsed, Err(ParseError::Body { .. })), "{method} {body}");
            }
        }
        for method in ["Plugin.Activate", "NetworkDriver.DiscoverNew"] {
            assert!(static_reply(method).is_some() && !is_removal(method));
        }
        for method in ["", "NetworkDriver.AllocateNetwork", "networkdriver.join", "x/../Join"] {
            assert!(static_reply(method).is_none() && !is_removal(method), "{method}");
            assert!(matches!(parse(method, b"{}"), Err(ParseError::Unknown(_))), "{method}");
        }
    }

    #[test]
    fn answers_are_what_docker_reads() {
        let joined = JoinReply {
            interface: InterfaceName { source: "e1".into(), prefix: "eth".into() },
            gateway: Some([10, 1, 0, 1].into()),
            gateway6: None,
            static_routes: Vec::new(),
        };
        assert_eq!(
            serde_json::to_value(joined).expect("plain data"),
            json!({
                "InterfaceName": {"SrcName": "e1", "DstPrefix": "eth"}, "Gateway": "10.1.0.1",
            })
        );
        assert_eq!(failure("no"), json!({"Err": "no", "Error": "no"}));
    }

    proptest! {
        /// Any body is either parsed or rejected with an error.
        #[test]
        fn any_body_is_survived(
            method in 0..METHODS.len(),
            body in prop_oneof![
                prop::collection::vec(any::<u8>(), 0..200),
                r#"\{"(NetworkID|EndpointID|PoolID|Options)":("[0-9a-f]{0,70}"|null|\[*|-?[0-9]{1,30})\}?"#
                    .prop_map(String::into_bytes),
            ],
        ) {
            match parse(METHODS[method], &body) {
                Ok(_) => prop_assert!(serde_json::from_slice::<Value>(&body).is_ok()),
                Err(ParseError::Body { .. }) => {}
                Err(other) => prop_assert!(false, "{other}"),
            }
        }
    }
}
