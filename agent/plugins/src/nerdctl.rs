//! Recognizes nerdctl's containers, and finds their names.
//!
//! nerdctl calls CNI plugins from an OCI hook (its `pkg/ocihook`). It passes the container's ID and
//! host name, but not the container name. That name is an annotation in the OCI bundle, which is
//! the working directory that the plugin inherits from the hook.

use std::collections::BTreeMap;
use std::path::Path;

use serde::Deserialize;

/// The part of a bundle's `config.json` that is read.
#[derive(Deserialize)]
struct BundleConfig {
    annotations: BTreeMap<String, String>,
}

/// The ID that nerdctl shows, if `container` has nerdctl's form: `NAMESPACE-<64 hex digits>`.
pub(crate) fn id(container: &str) -> Option<&str> {
    let (_, id) = container.rsplit_once('-')?;
    (id.len() == 64 && id.bytes().all(|byte| byte.is_ascii_hexdigit())).then_some(id)
}

/// The container's name, if `bundle` is the bundle of this nerdctl container.
pub(crate) fn name(container: &str, bundle: &Path) -> Option<String> {
    let id = id(container)?;
    let config = std::fs::read(bundle.join("config.json")).ok()?;
    let BundleConfig { mut annotations } = serde_json::from_slice(&config).ok()?;
    let is_own = Path::new(annotations.get("nerdctl/state-dir")?).ends_with(id);
    annotations.remove("nerdctl/name").filter(|name| is_own && !name.is_empty())
}

/// The key in `CNI_ARGS` that holds the container's host name, since nerdctl 2.0.
pub(crate) const HOSTNAME: &str = "NERDCTL_CNI_DHCP_HOSTNAME";

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn id_follows_the_namespace() {
        let hex = "0123456789abcdef".repeat(4);
        for namespace in ["default", "k8s.io", "my-apps"] {
            assert_eq!(id(&format!("{namespace}-{hex}")), Some(&*hex));
        }
        for other in [&*hex, "default-web", &format!("default-{}", "x".repeat(64))] {
            assert_eq!(id(other), None, "{other}");
        }
    }

    #[test]
    fn name_comes_only_from_the_containers_own_bundle() {
        let bundle = tempfile::tempdir().expect("a directory");
        let [own, other] = ["a", "b"].map(|digit| digit.repeat(64));
        let name_of = |id: &str| name(&format!("default-{id}"), bundle.path());
        assert_eq!(name_of(&own), None);
        let config = json!({"annotations": {
            "nerdctl/name": "web",
            "nerdctl/state-dir": format!("/var/lib/nerdctl/1935db59/containers/default/{own}"),
        }});
        std::fs::write(bundle.path().join("config.json"), config.to_string()).expect("written");
        assert_eq!(name_of(&own).as_deref(), Some("web"));
        assert_eq!(name_of(&other), None);
    }
}
