//! Finds a name in the zones that one sandbox can resolve.

use std::net::IpAddr;

use crate::domain::DOMAIN;
use crate::zone::{SandboxView, ScopedName, Zone, Zones};

/// The zones as one sandbox sees them.
#[derive(Clone, Copy)]
pub(crate) struct Lookup<'a> {
    zones: &'a Zones,
    sandbox: &'a str,
    pub(crate) view: &'a SandboxView,
}

/// A name that was found.
pub(crate) struct Entry<'a> {
    pub(crate) zone: &'a Zone,
    /// The name in the zone. For a link, it is the target.
    pub(crate) name: &'a str,
    /// The sandbox's addresses, if the name is one of its own.
    pub(crate) own: &'a [IpAddr],
    /// The addresses that follow `own` in the answer. They may include addresses of `own`.
    pub(crate) others: &'a [IpAddr],
}

impl<'a> Lookup<'a> {
    /// `None` if the sandbox has no view.
    pub(crate) fn new(zones: &'a Zones, sandbox: &'a str) -> Option<Self> {
        Some(Self { zones, sandbox, view: zones.sandboxes.get(sandbox)? })
    }

    /// The zones of the sandbox's networks, in order of preference.
    pub(crate) fn networks(self) -> impl Iterator<Item = &'a Zone> {
        self.view.networks.iter().filter_map(move |key| self.zones.networks.get(key))
    }

    /// Looks up `key` as a plain name, and then as `<name>.<network>`. In each form, a scoped name
    /// on any network takes precedence over the shared names.
    pub(crate) fn find(self, key: &str) -> Option<Entry<'a>> {
        let scoped = |(zone, name)| self.scoped(zone, name);
        let shared = |(zone, name)| shared(zone, name);
        let whole = || self.whole(key);
        let split = || self.split(key);
        whole()
            .find_map(scoped)
            .or_else(|| whole().find_map(shared))
            .or_else(|| split().find_map(scoped))
            .or_else(|| split().find_map(shared))
    }

    /// Whether a scope could change the answer for `key`.
    pub(crate) fn may_be_scoped(self, key: &str) -> bool {
        self.whole(key).chain(self.split(key)).any(|(zone, name)| zone.scoped_names.contains(name))
    }

    /// Pairs each zone with the unsplit `key`. Yields nothing for a name under [`DOMAIN`], which
    /// always includes its network.
    fn whole(self, key: &str) -> impl Iterator<Item = (&'a Zone, &str)> {
        let is_short = in_domain(key).is_none();
        self.networks().filter(move |_| is_short).map(move |zone| (zone, key))
    }

    /// Each zone whose name is a suffix of `key`, with the part of `key` before that suffix.
    fn split(self, key: &str) -> impl Iterator<Item = (&'a Zone, &str)> {
        let key = in_domain(key).unwrap_or(key);
        self.networks().filter_map(move |zone| {
            Some((zone, strip_suffix_ignoring_case(key, &zone.name)?.strip_suffix('.')?))
        })
    }

    fn scoped(self, zone: &'a Zone, name: &str) -> Option<Entry<'a>> {
        let scope = zone.scopes.get(self.sandbox)?;
        let (name, scoped) = scope.names.get_key_value(name)?;
        let others = match scoped {
            ScopedName::Link(target) => return shared(zone, target),
            ScopedName::Own => &[][..],
            ScopedName::OwnFirst => zone.names.get(name).map_or(&[][..], Vec::as_slice),
        };
        Some(Entry { zone, name, own: &scope.addresses, others })
    }
}

fn shared<'a>(zone: &'a Zone, name: &str) -> Option<Entry<'a>> {
    let (name, others) = zone.names.get_key_value(name)?;
    Some(Entry { zone, name, own: &[], others })
}

/// The part of `key` before [`DOMAIN`]: `web.app` of `web.app.overlay.internal`.
pub(crate) fn in_domain(key: &str) -> Option<&str> {
    let rest = strip_suffix_ignoring_case(key, DOMAIN)?;
    if rest.is_empty() { Some(rest) } else { rest.strip_suffix('.') }
}

fn strip_suffix_ignoring_case<'a>(text: &'a str, suffix: &str) -> Option<&'a str> {
    let at = text.len().checked_sub(suffix.len())?;
    let head = text.get(..at)?;
    let tail = text.get(at..)?;
    tail.eq_ignore_ascii_case(suffix).then_some(head)
}
