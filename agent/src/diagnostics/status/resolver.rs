//! DNS problems: failing upstream servers, and a host DNS server that cannot listen.

use std::net::IpAddr;

use api::text::some_of;
use api::types::{HostNames, Problem};
use codes::ProblemCode;
use dns::server::UpstreamFailure;

use super::problem::problem;

/// Describes one list of upstream servers. `endpoint_names` names the endpoints in a sandbox.
pub(super) fn upstream_problem(
    failure: &UpstreamFailure,
    endpoint_names: impl Fn(&str) -> String,
) -> Problem {
    let UpstreamFailure { unresponsive, refusing, has_fallback, sandbox } = failure;
    let describe = |what: &str, servers: &[IpAddr]| {
        let servers: Vec<_> = servers.iter().map(ToString::to_string).collect();
        (!servers.is_empty())
            .then(|| format!("{what} from upstream DNS server {}", some_of(&servers)))
    };
    let causes = [describe("no response", unresponsive), describe("only errors", refusing)];
    let mut cause = causes.into_iter().flatten().collect::<Vec<_>>().join("; ");
    if cause.is_empty() {
        cause = "there is no usable upstream DNS server".into();
    }
    let (clients, setting) = match sandbox {
        Some(sandbox) => (endpoint_names(sandbox), "the container's own DNS servers"),
        None => ("containers".into(), "dns.upstreams or the host's /etc/resolv.conf"),
    };
    let (code, effect) = if *has_fallback {
        (ProblemCode::DnsUpstreamDegraded, format!("{clients} must rely on the other servers"))
    } else {
        (ProblemCode::DnsUpstreamDown, format!("{clients} cannot resolve external names"))
    };
    let hint = match unresponsive.iter().chain(refusing).next() {
        Some(server) => {
            format!("test it with dig @{server} example.com; restore it, or change {setting}")
        }
        None => format!("add one to {setting}"),
    };
    let subject = sandbox.as_ref().map(|sandbox| format!("sandbox/{sandbox}"));
    Problem { subject, ..problem(code, format!("{cause}: {effect}"), &hint) }
}

pub(super) fn host_dns_problem(names: &HostNames) -> Option<Problem> {
    let message = format!(
        "cannot serve DNS for the host's programs at {}: {}",
        names.listen,
        names.error.as_ref()?
    );
    Some(problem(
        ProblemCode::HostDnsNotServed,
        message,
        "ss -lunp shows which process has the address; or change dns.listen",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failing_server_is_an_error_only_without_a_fallback() {
        let shown = |failure: &UpstreamFailure| upstream_problem(failure, |id| format!("app/{id}"));
        let mut failure = UpstreamFailure::default();
        assert!(shown(&failure).message.starts_with("there is no usable upstream"));
        failure.unresponsive.push([192, 0, 2, 53].into());
        assert_eq!(shown(&failure).code, ProblemCode::DnsUpstreamDown);
        (failure.has_fallback, failure.sandbox) = (true, Some("web".into()));
        assert_eq!(shown(&failure).code, ProblemCode::DnsUpstreamDegraded);
        assert!(shown(&failure).message.contains("192.0.2.53: app/web"));
    }
}
