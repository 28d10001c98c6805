//! Compose profiles: which are active, and which services they enable.

use super::interpolate::Variables;
use super::mounts::items;
use super::node::Map;

/// The active profiles: those of `--profile`, or else those of `COMPOSE_PROFILES`.
pub(super) fn active(flags: &[String], variables: &Variables) -> Vec<String> {
    if !flags.is_empty() {
        return flags.to_vec();
    }
    let listed = variables.get("COMPOSE_PROFILES").map(String::as_str).unwrap_or_default();
    listed.split(',').map(str::trim).filter(|p| !p.is_empty()).map(str::to_owned).collect()
}

/// Whether the active profiles enable a service.
pub(super) fn is_active(service: &Map, active: &[String]) -> bool {
    let profiles = items(service, "profiles");
    let has = |name: &str| profiles.iter().any(|profile| profile.scalar() == Some(name));
    // Without any active profile, Compose activates the one with the empty name.
    profiles.is_empty()
        || active.is_empty() && has("")
        || active.iter().any(|name| name == "*" || has(name))
}
