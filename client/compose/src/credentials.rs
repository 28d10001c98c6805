//! Keeps the credentials in labels out of records, which every cluster member can read.
//!
//! Such a label is left out of its service's record, and stays on the containers. A proxy reads its
//! labels from records, and a route may be unsafe without one, so those are refused instead. The
//! exception is Traefik's list of users in a Compose file without discovery.

use std::collections::{BTreeMap, BTreeSet};

use api::types::Dialect;
use types::proxy_labels;

use super::diagnostic::Findings;
use super::merge::{child, values};
use super::model::Stack;
use super::node::{Entry, Map, Node};

/// The key of a service or network that lists the labels with the value of a secret variable, and
/// the lists of users that records may omit. A saved release no longer has the variables, and may
/// lack this key; see [`Stack::withhold_user_lists`].
pub(super) const SECRET_LABELS: &str = "x-secret-labels";

pub(super) const HINT: &str = "keep it in a file on the hosts that need it, as with Traefik's \
    `basicauth.usersfile` or its file provider, or use a placeholder such as Caddy's `{env.NAME}` or `{{HOMEPAGE_VAR_NAME}}`";

pub(super) fn message(label: &str) -> String {
    format!("label `{label}` looks like a credential, and every cluster member could read it")
}

/// Sets [`SECRET_LABELS`] in the interpolated files.
pub(super) fn mark(root: &mut Node, findings: &Findings) {
    let substitutions = findings.secrets.substitutions.iter().filter(|substitution| {
        let mut variables = substitution.values.iter();
        substitution.is_free_text
            && variables.any(|(name, range)| is_secret_variable(name) && !range.is_empty())
    });
    let places =
        BTreeSet::from_iter(substitutions.filter_map(|substitution| substitution.place.as_ref()));
    let is_secret = |label: &&Entry| {
        let value = label.node.scalar().unwrap_or_default();
        let key = label.key.to_ascii_lowercase();
        let is_reference =
            key.ends_with("file") || key.ends_with(".middlewares") || is_placeholder(value);
        let is_optional = findings.dialect == Dialect::Compose
            && is_user_list(&key)
            && is_credential(&key, value);
        is_optional || places.contains(&label.node.place) && !is_reference
    };
    for section in ["services", "networks"] {
        for owner in values(child(root, section)) {
            let labels = owner.map().into_iter().flat_map(labels).filter(is_secret);
            let keys = Vec::from_iter(labels.map(|label| label.key.clone()));
            for key in keys {
                owner.section(SECRET_LABELS).set_plain(&key, true);
            }
        }
    }
}

/// Removes the credentials from the services of `stack`, and refuses those that records need.
pub(super) fn withhold(stack: &mut Stack, root: &Map, findings: &mut Findings) {
    let definitions = |section| root.get(section).into_iter().flat_map(Node::entries);
    for Entry { key, node, .. } in definitions("networks") {
        let Some(network) = stack.networks.get_mut(key).filter(|network| !network.external) else {
            continue;
        };
        for label in credentials(node) {
            findings
                .strict_error(&label.place, message(&label.key))
                .hint("remove it from the network");
            network.request.labels.remove(&label.key);
            stack.startup.network_credential_labels.insert(label.key.clone());
        }
    }
    let own = stack.networks.values().filter(|network| !network.external);
    let requests =
        BTreeMap::from_iter(own.map(|network| (&network.request.name, &network.request)));
    for Entry { key, node, .. } in definitions("services") {
        let Some(service) = stack.services.get_mut(key) else { continue };
        let attached =
            Vec::from_iter(service.networks.keys().filter_map(|name| requests.get(name)));
        let needs_users = stack.startup.dialect == Dialect::Swarm
            || attached.iter().any(|network| network.discovery == Some(true));
        let shown = attached.iter().filter_map(|network| network.discovery_labels.as_ref());
        let mut recorded = BTreeSet::from_iter(shown.flatten().cloned());
        // Endpoints record these labels of their containers.
        recorded.insert("overlayd.".into());
        for label in credentials(node) {
            let is_optional = !needs_users && is_user_list(&label.key) && is_marked(node, label);
            if !is_optional && proxy_labels::matches(&label.key, &recorded) {
                findings.strict_error(&label.place, message(&label.key)).hint(HINT);
                let recorded = stack.startup.recorded_credentials.entry(key.clone()).or_default();
                recorded.insert(label.key.clone());
                continue;
            }
            service.labels.remove(&label.key);
            if let Some(swarm) = &mut service.swarm {
                swarm.container_only.remove(&label.key);
                swarm.container_values.remove(&label.key);
            }
            let withheld = stack.startup.credential_labels.entry(key.clone()).or_default();
            withheld.insert(label.key.clone());
            let of_service = node.get("deploy").and_then(|deploy| deploy.get("labels"));
            if stack.startup.dialect == Dialect::Swarm && is_read_by_caddy(node, label) {
                findings.strict_error(&label.place, message(&label.key)).hint(HINT);
            } else if of_service.is_some_and(|labels| labels.get(&label.key).is_some()) {
                let message = format!(
                    "label `{}` looks like a credential, so no listing and no discovery socket shows it",
                    label.key
                );
                findings.notice(&label.place, message).hint("give it to its reader as a secret");
            }
        }
    }
}

/// The entries of `labels` and `deploy.labels`.
fn labels(owner: &Map) -> impl Iterator<Item = &Entry> {
    let of_service = owner.get("deploy").and_then(|deploy| deploy.get("labels"));
    owner.get("labels").into_iter().chain(of_service).flat_map(Node::entries)
}

/// The labels of a service or network that seem to hold a secret.
fn credentials(owner: &Node) -> impl Iterator<Item = &Entry> {
    owner.map().into_iter().flat_map(labels).filter(move |label| {
        let value = label.node.scalar().filter(|_| !label.node.is_null()).unwrap_or_default();
        is_marked(owner, label) || is_credential(&label.key, value)
    })
}

/// Whether a template in another label reads this one, and would be empty without it.
fn is_read_by_caddy(owner: &Node, label: &Entry) -> bool {
    owner.map().into_iter().flat_map(labels).any(|other| {
        let template = other.node.scalar().unwrap_or_default();
        proxy_labels::caddy_reads_label(&other.key, template, &label.key)
    })
}

fn is_marked(owner: &Node, label: &Entry) -> bool {
    owner.get(SECRET_LABELS).is_some_and(|marks| marks.get(&label.key).is_some())
}

/// Whether a label has the users of a Traefik middleware. A route fails closed without it: the
/// middleware is undefined, or admits no user. Other credentials give no such guarantee.
pub(super) fn is_user_list(key: &str) -> bool {
    let key = key.to_ascii_lowercase();
    key.starts_with("traefik.http.middlewares.")
        && (key.ends_with(".basicauth.users") || key.ends_with(".digestauth.users"))
}

/// Only the end of the key is compared, because the rest often contains names that the user chose,
/// as in `routers.token.rule`.
pub(super) fn is_credential(key: &str, value: &str) -> bool {
    let key = key.to_ascii_lowercase().replace(|c: char| !c.is_ascii_alphabetic(), "");
    // Caddy's directive takes a request matcher, and has the users in labels below it.
    let is_matcher = key.ends_with("basicauth") && value.starts_with(['/', '@', '*']);
    let has_secret_key = !is_matcher && SECRET_KEYS.iter().any(|ending| key.ends_with(ending));
    let has_url_password = value.split("://").skip(1).any(|rest| {
        let authority = rest.split(['/', ' ', ',']).next().unwrap_or_default();
        let password = authority.split_once('@').and_then(|(user, _)| user.split_once(':'));
        password.is_some_and(|(_, password)| !is_placeholder(password))
    });
    has_secret_key && !is_placeholder(value)
        || has_url_password
        || SECRET_VALUES.iter().any(|marker| value.contains(marker))
}

/// Whether a value is a switch, or only says where the secret is. A header's value starts with a
/// scheme, as in `Bearer {env.TOKEN}`.
fn is_placeholder(value: &str) -> bool {
    let last_word = value.rsplit(' ').next().unwrap_or_default();
    let references = ["{{HOMEPAGE_", "{env.", "{file.", "{http.", "{$", "${", "/run/secrets/"];
    ["", "true", "false"].iter().any(|word| value.eq_ignore_ascii_case(word))
        || references.iter().any(|prefix| last_word.starts_with(prefix))
}

/// Only the last word is compared, because names such as `SECRET_DOMAIN` hold no credential.
pub(super) fn is_secret_variable(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let last_word = name.rsplit('_').next().unwrap_or_default();
    let joined = name.replace('_', "");
    ["pass", "pw"].contains(&last_word) && !joined.ends_with("proxypass")
        || SECRET_KEYS.iter().any(|ending| joined.ends_with(ending))
}

/// The endings of keys and variables, in lower case and without separators.
const SECRET_KEYS: &[&str] = &[
    "accesskey",
    "apikey",
    "authbasic",
    "authkey",
    "authorization",
    "authusers",
    "basicauth",
    "basicusers",
    "credential",
    "credentials",
    "passphrase",
    "passwd",
    "password",
    "privatekey",
    "secret",
    "secretkey",
    "token",
    "widgetkey",
    "widgetskey",
];
/// The markers of password hashes and private keys.
const SECRET_VALUES: &[&str] =
    &["$apr1$", "$argon2", "$2a$", "$2b$", "$2y$", "{SHA}", "PRIVATE KEY-----"];
