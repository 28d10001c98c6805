//! The warnings of `apply` about a valid stack: data on hosts, containers that a reboot leaves
//! stopped, and credentials in labels.

use std::collections::BTreeSet;

use api::text::some_of;
use compose::{Dialect, Stack};

use super::difference::line;
use super::files::notice;

/// All warnings, or an empty string.
pub(super) fn text(stack: &Stack) -> String {
    [host_data(stack), restart(stack), credentials(stack)].concat()
}

/// One warning for all services that keep data on their host and state no replica count, or an
/// empty string.
fn host_data(stack: &Stack) -> String {
    let flagged = stack.services.iter().filter(|(_, service)| service.host_data);
    let keys: Vec<_> = flagged.map(|(key, _)| key).collect();
    if keys.is_empty() {
        return String::new();
    }
    line(&format!(
        "warning: writable bind mount in {}: if started on several hosts, a service is load-balanced across separate data sets",
        some_of(&keys)
    )) + "  hint: set `deploy: {replicas: 1}` to pin it to one host, or a higher count or `mode: global` if that is intended\n"
}

fn restart(stack: &Stack) -> String {
    let keys = Vec::from_iter(&stack.startup.lifecycle.not_restarted);
    // `stack deploy` restarts by default, and reports a policy that does not.
    if keys.is_empty() || stack.startup.dialect == Dialect::Swarm {
        return String::new();
    }
    notice(
        &format!("no restart policy brings back {} after a reboot", some_of(&keys)),
        "set `restart: unless-stopped`, or `restart: \"no\"` for a one-off job; a `deploy.restart_policy` overrides that, and needs `condition: any`",
    )
}

/// A notice about labels that seem to hold secrets, or an empty string.
pub(super) fn credentials(stack: &Stack) -> String {
    let of_networks = stack.networks.values().flat_map(|network| &network.request.labels);
    let labels = stack.services.values().flat_map(|service| &service.labels).chain(of_networks);
    let keys: BTreeSet<_> =
        labels.filter(|(key, value)| is_credential(key, value)).map(|(key, _)| key).collect();
    if keys.is_empty() {
        return String::new();
    }
    notice(
        &format!(
            "every cluster member can read these replicated labels, which look like credentials: {}",
            some_of(&Vec::from_iter(keys))
        ),
        "keep secrets in files on the hosts that need them, as with Traefik's `basicauth.usersfile`, or use a placeholder such as Caddy's `{env.NAME}` or `{{HOMEPAGE_VAR_NAME}}`",
    )
}

/// Whether a label seems to hold a secret. Only the end of the key is compared, because the rest
/// often contains names that the user chose, as in `routers.token.rule`.
fn is_credential(key: &str, value: &str) -> bool {
    let key = key.to_ascii_lowercase().replace(|c: char| !c.is_ascii_alphabetic(), "");
    let is_switch = ["", "true", "false"].iter().any(|word| value.eq_ignore_ascii_case(word));
    let has_url_password = value.split("://").skip(1).any(|rest| {
        let authority = rest.split(['/', ' ', ',']).next().unwrap_or_default();
        authority.split_once('@').is_some_and(|(user, _)| user.contains(':'))
    });
    let is_placeholder =
        ["{{HOMEPAGE_", "{env.", "{$"].iter().any(|prefix| value.starts_with(prefix));
    !is_switch && !is_placeholder && SECRET_KEYS.iter().any(|ending| key.ends_with(ending))
        || has_url_password
        || SECRET_VALUES.iter().any(|marker| value.contains(marker))
}

/// The endings of keys, in lower case and without separators.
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

#[cfg(test)]
mod tests {
    use compose::{Request, Source, read};

    use super::*;

    fn warnings(services: &str) -> String {
        let file = Source { name: "f".into(), text: format!("name: shop\nservices:\n{services}") };
        text(&read(&Request { files: vec![file], ..Request::default() }).expect("valid").stack)
    }

    #[test]
    fn one_warning_names_all_services_with_bind_mounts() {
        let text = warnings("  a: {volumes: ['./a:/a']}\n  b: {volumes: ['./b:/b']}\n  c: {}");
        assert!(text.starts_with("warning: writable bind mount in a, b: "));
        assert_eq!(warnings("  c: {}"), "");
    }

    #[test]
    fn servers_that_stay_down_after_a_reboot_are_named() {
        let text = warnings(
            "
  a: {image: x, depends_on: {job: {condition: service_completed_successfully}}}
  b: {image: x, network_mode: host}
  c: {image: x, deploy: {restart_policy: {condition: on-failure}}}
  d: {image: x, restart: always, deploy: {restart_policy: {delay: 5s}}}
  job: {image: x}
  once: {image: x, restart: no}
  plain: {image: x, restart: unless-stopped}
  swarm: {image: x, deploy: {restart_policy: {condition: any}}}
  tool: {image: x, profiles: [debug]}",
        );
        assert!(text.contains("brings back a, b, c, d after a reboot"), "{text}");
    }

    #[test]
    fn labels_that_look_like_credentials_are_named_without_their_values() {
        for (label, is_named) in [
            ("traefik.http.middlewares.a.basicauth.users=me:s3", true),
            ("app.API_KEY=s3", true),
            ("caddy.basic_auth.me=$$2a$$14$$s3", true),
            ("backup.url=postgres://me:s3@db/app", true),
            ("backup.url=https://host:8080/@me", false),
            ("traefik.http.middlewares.a.basicauth.usersfile=/users", false),
            ("traefik.http.routers.token.rule=Host(`a`)", false),
            ("homepage.widgets[0].key=s3", true),
            ("homepage.widget.key={{HOMEPAGE_VAR_KEY}}", false),
            ("needs.password=true", false),
        ] {
            let text = warnings(&format!("  a: {{deploy: {{labels: ['{label}']}}}}"));
            assert_eq!(
                (text.contains("credentials"), text.contains("s3")),
                (is_named, false),
                "{label}"
            );
        }
    }
}
