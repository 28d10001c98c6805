//! Recognizes a repeated attach request.

use std::net::IpAddr;

use api::types::{AttachRequest, PortRequest, Published};
use gossip::EndpointBody;

/// Whether an endpoint satisfies everything in a request.
pub(super) fn is_all(body: &EndpointBody, request: &AttachRequest) -> bool {
    let has_ip = |ip: &IpAddr| match ip {
        IpAddr::V4(ip) => body.ipv4 == Some(*ip),
        IpAddr::V6(ip) => body.ipv6 == Some(*ip),
    };
    let has_port = |port: &PortRequest| {
        body.ports.iter().any(|own| match port.published {
            Published::Fixed(first) => own.covers(&port.at(first)),
            Published::Dynamic | Published::OneOf(..) => {
                (own.protocol, own.target, own.count) == (port.protocol, port.target, port.count)
            }
        })
    };
    (request.name.is_none() || request.name == body.name)
        && (request.service.is_none() || request.service == body.service)
        && request.mac.as_ref().is_none_or(|mac| mac.eq_ignore_ascii_case(&body.mac.to_string()))
        && request.aliases.iter().all(|alias| body.aliases.contains(alias))
        && request.labels.iter().all(|(key, value)| body.labels.get(key) == Some(value))
        && request.ips.iter().all(has_ip)
        && request.ports.iter().all(|port| port.sources.is_none() && has_port(port))
}

#[cfg(test)]
mod tests {
    use gossip::service::PublishedPort;

    use super::*;
    use desired::testing::Cluster;

    #[test]
    fn a_repeated_request_matches_unless_a_field_differs() {
        let mut cluster = Cluster::new(1);
        let app = cluster.network(0, "app", "10.128.0.0/24");
        let web = cluster.endpoint(0, app, "web", "10.128.0.2");
        let mut body = EndpointBody::clone(&cluster.state.endpoints[&web].body);
        body.aliases = vec!["www".into()];
        body.ports = vec![PublishedPort::new(8080, 80)];
        let all = |change: &dyn Fn(&mut AttachRequest)| {
            let mut request = AttachRequest::default();
            change(&mut request);
            is_all(&body, &request)
        };
        let port = |published| PortRequest { published, ..PortRequest::to(80) };
        assert!(all(&|_| {}));
        assert!(all(&|r| r.name = Some("web".into())) && !all(&|r| r.name = Some("db".into())));
        assert!(
            all(&|r| r.aliases = vec!["www".into()]) && !all(&|r| r.aliases = vec!["x".into()])
        );
        let ip = |text: &str| vec![text.parse().expect("an address")];
        assert!(all(&|r| r.ips = ip("10.128.0.2")) && !all(&|r| r.ips = ip("10.128.0.3")));
        assert!(all(&|r| r.ports = vec![port(Published::Fixed(8080))]));
        assert!(all(&|r| r.ports = vec![port(Published::Dynamic)]));
        assert!(!all(&|r| r.ports = vec![port(Published::Fixed(8081))]));
        assert!(!all(&|r| r.service = Some("front".into())));
    }
}
