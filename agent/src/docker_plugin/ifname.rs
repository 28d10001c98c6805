//! Supports the endpoint option that names a container's interface, `interface_name` in Compose.
//!
//! A plugin can choose only a prefix, to which Docker appends the lowest free number. Only names
//! that end in 0 can therefore be guaranteed. `Join` does not repeat the option, so it is stored as
//! a label until the endpoint gets its container's labels.

use std::collections::BTreeMap;
use std::path::Path;

use api::error::Failure;
use codes::ErrorCode;
use gossip::EndpointBody;
use keeper::docker::{CreateEndpoint, IFNAME};
use overlay::kernel::current_netns;
use overlay::kernel::netns::Netns;

/// The labels of a new endpoint.
///
/// # Errors
/// The requested name is not supported.
pub(super) fn labels(request: &CreateEndpoint) -> Result<BTreeMap<String, String>, Failure> {
    let Some(name) = request.ifname() else { return Ok(BTreeMap::new()) };
    if prefix_of(name).is_none() {
        let message = format!(
            "interface name {name:?} is not supported: Docker lets a plugin choose only a prefix, and appends 0"
        );
        return Err(Failure::bad_request(ErrorCode::BadRequest, message).hint(
            "choose a name that ends in 0, such as lan0, of up to 15 letters, digits, - and _",
        ));
    }
    Ok([(IFNAME.to_owned(), name.to_owned())].into())
}

/// The prefix from which Docker names the endpoint's interface.
///
/// # Errors
/// The sandbox already has an interface with the requested name.
pub(super) async fn prefix(body: &EndpointBody, sandbox_key: &str) -> Result<String, Failure> {
    let Some(name) = body.labels.get(IFNAME) else { return Ok(DEFAULT_PREFIX.into()) };
    let wanted = name.clone();
    if let Ok(netns) = Netns::open(Path::new(sandbox_key))
        && let Ok(Ok(Some(_))) = netns.spawn(move || current_netns::mac(&wanted)).await
    {
        let message = format!("the container already has an interface named {name}");
        return Err(Failure::conflict(ErrorCode::BadRequest, message)
            .hint("give each network its own prefix, such as lan0 and wan0"));
    }
    Ok(prefix_of(name).unwrap_or(DEFAULT_PREFIX).into())
}

fn prefix_of(name: &str) -> Option<&str> {
    let is_valid = name.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_".contains(&b));
    name.strip_suffix('0').filter(|_| is_valid && (2..=15).contains(&name.len()))
}

const DEFAULT_PREFIX: &str = "eth";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_valid_names_that_end_in_zero_have_a_prefix() {
        assert_eq!(["lan0", "net10"].map(prefix_of), [Some("lan"), Some("net1")]);
        for bad in ["0", "eth1", "lan", "a/b0", "a%d0", "é0", "abcdefghijklmno0"] {
            assert_eq!(prefix_of(bad), None, "{bad}");
        }
    }
}
