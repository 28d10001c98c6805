//! Describes which requests a container asks proxies for. Two projects may have the same name and
//! the same image, so this is what tells a replica from an unrelated container.

use std::collections::BTreeSet;

use gossip::ContainerDetails;

use super::traefik::{self, Definition, Labels, Name, ROUTERS};

/// What a container's labels and variables say about its application.
#[derive(Debug)]
pub(super) struct Profile {
    /// The host names and rules, each with the port or path that tells it from an equal one.
    pub(super) sites: BTreeSet<String>,
    /// Whether its labels enable it in Traefik, or `None` if it has no Traefik labels.
    pub(super) in_traefik: Option<bool>,
    /// The image without its tag, if it is known.
    repository: Option<String>,
}

impl Profile {
    pub(super) fn for_container(details: &ContainerDetails) -> Self {
        let mut profile = Self::for_labels(&details.labels);
        let variable = |key: &str| details.env.get(key).map_or("", String::as_str);
        let path = variable("VIRTUAL_PATH");
        let hosts = words(variable("VIRTUAL_HOST"));
        profile.sites.extend(hosts.map(|host| format!("nginx {host} {path}")));
        profile.repository = repository(&details.image).map(str::to_owned);
        profile
    }

    pub(super) fn for_labels(labels: &Labels) -> Self {
        let definitions = traefik::stated(labels);
        let mut sites: BTreeSet<_> =
            definitions.iter().flat_map(|(name, router)| of_router(name, router)).collect();
        let caddy = labels.iter().filter(|(key, _)| key.starts_with("caddy") && !key.contains('.'));
        sites.extend(caddy.flat_map(|(_, list)| words(list)).map(|site| format!("caddy {site}")));
        let has_traefik = labels.keys().any(|key| traefik::is_label(key));
        let in_traefik = has_traefik.then(|| !traefik::is_disabled(labels));
        Self { sites, in_traefik, repository: None }
    }

    /// Whether one has sites, and the other has all of them. One shared site is not enough, because
    /// many projects have the same catch-all redirect.
    pub(super) fn shares_sites(&self, other: &Self) -> bool {
        let ours = &self.sites;
        let theirs = &other.sites;
        !ours.is_empty() && !theirs.is_empty() && (ours.is_subset(theirs) || theirs.is_subset(ours))
    }

    /// Whether both images are known, and are not versions of one image.
    pub(super) fn has_other_image(&self, other: &Self) -> bool {
        self.repository.as_ref().zip(other.repository.as_ref()).is_some_and(|(a, b)| a != b)
    }

    /// Whether two containers with one name are versions of one application.
    pub(super) fn is_same_application(&self, other: &Self) -> bool {
        if self.sites.is_empty() && other.sites.is_empty() {
            self.in_traefik == other.in_traefik && !self.has_other_image(other)
        } else {
            self.shares_sites(other)
        }
    }
}

/// The sites of a definition, if it is a router: each alternative of its rule on each entry point.
pub(super) fn of_router(name: &Name, router: &Definition) -> Vec<String> {
    // A UDP router has no rule, and an HTTP router without one gets the default rule.
    let rule = router.option("rule").or((name.protocol == "udp").then_some(""));
    let Some(rule) = rule.filter(|_| name.kind == ROUTERS) else { return Vec::new() };
    let mut sites = Vec::new();
    // The limits keep the product small, whatever a worker's labels say.
    for entry_point in router.option("entrypoints").unwrap_or_default().split(',').take(8) {
        let site = |rule| format!("{} {:.64} {rule}", name.protocol, entry_point.trim());
        sites.extend(alternatives(rule).into_iter().map(site));
    }
    sites
}

/// The operands of a rule's outermost `||`, without spaces and quotes, and in lower case.
fn alternatives(rule: &str) -> Vec<String> {
    let mut all = Vec::new();
    let mut current = String::new();
    let mut depth = 0;
    for c in rule.chars().filter(|c| !c.is_whitespace() && !matches!(c, '`' | '"')) {
        depth += i32::from(c == '(') - i32::from(c == ')');
        match c {
            '|' if depth == 0 && current.is_empty() => {}
            '|' if depth == 0 => all.push(std::mem::take(&mut current)),
            _ => current.push(c.to_ascii_lowercase()),
        }
    }
    all.push(current);
    all
}

fn words(list: &str) -> impl Iterator<Item = String> {
    list.split([',', ' ']).filter(|word| !word.is_empty()).map(str::to_ascii_lowercase)
}

/// An image's name without tag and digest. An image ID has none.
fn repository(image: &str) -> Option<&str> {
    let image = image.split('@').next()?;
    let name = image.rsplit_once(':').filter(|(_, tag)| !tag.contains('/'));
    Some(name.map_or(image, |(name, _)| name)).filter(|name| !matches!(*name, "" | "sha256"))
}
