//! The warnings of `apply` about a valid stack: data on hosts, and containers that a reboot leaves
//! stopped.

use api::text::some_of;
use compose::{Dialect, Stack};

use super::difference::line;
use super::files::notice;

/// All warnings, or an empty string.
pub(super) fn text(stack: &Stack) -> String {
    [host_data(stack), restart(stack)].concat()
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
}
