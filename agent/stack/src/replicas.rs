//! Decides whether a service has a single replica. If so, a second backend that another host starts by mistake gets no traffic.

use super::node::{Map, Node, Value};

/// Whether `service` declares one replica, or writes to a host-local volume. `volumes` is the file's top-level mapping.
pub(super) fn is_one(service: &Map, deploy: Option<&Map>, volumes: Option<&Map>) -> bool {
    let deployed = |key: &str| deploy.and_then(|deploy| given(deploy, key));
    if deployed("mode").is_some_and(|mode| mode.scalar() != Some("replicated")) {
        return false;
    }
    if let Some(count) = deployed("replicas").or_else(|| given(service, "scale")) {
        return count.scalar() == Some("1");
    }
    let Some(Value::List(mounts)) = service.get("volumes").map(|node| &node.value) else {
        return false;
    };
    mounts.iter().filter_map(written_to).any(|name| is_of_host(name, volumes))
}

/// The named volume that a service writes to by an entry of its `volumes`.
fn written_to(mount: &Node) -> Option<&str> {
    if let Some(mount) = mount.map() {
        let word = |key: &str| mount.get(key).and_then(Node::scalar);
        let writes = word("type") == Some("volume") && word("read_only") != Some("true");
        return word("source").filter(|_| writes);
    }
    let mut parts = mount.scalar()?.split(':');
    let (source, _, mode) = (parts.next()?, parts.next()?, parts.next());
    let is_path = source.starts_with(['.', '/', '~']);
    let reads = mode.is_some_and(|mode| mode.split(',').any(|option| option == "ro"));
    (!is_path && !reads).then_some(source)
}

/// Whether a volume is a directory of the host that runs the container, as far as the file says.
fn is_of_host(name: &str, volumes: Option<&Map>) -> bool {
    let Some(volume) = volumes.and_then(|all| all.get(name)).and_then(Node::map) else {
        return true;
    };
    let is_local = given(volume, "driver").is_none_or(|driver| driver.scalar() == Some("local"));
    is_local && given(volume, "driver_opts").is_none()
}

fn given<'a>(map: &'a Map, key: &str) -> Option<&'a Node> {
    map.get(key).filter(|node| !node.is_null())
}
