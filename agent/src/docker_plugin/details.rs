//! Copies what proxies read from a container into its endpoints on networks with discovery.

use std::collections::BTreeSet;
use std::time::UNIX_EPOCH;

use bollard::models::{ContainerInspectResponse, HealthStatusEnum};
use gossip::service::Protocol;
use gossip::{Body as _, ContainerDetails, DetailsLimit, EndpointBody, Record};

/// Reads the details that Docker's list of containers lacks.
pub(super) fn read(container: &ContainerInspectResponse) -> ContainerDetails {
    use HealthStatusEnum::{HEALTHY, STARTING, UNHEALTHY};
    let config = container.config.as_ref();
    let state = container.state.as_ref();
    let env = config.and_then(|config| config.env.as_ref()).into_iter().flatten();
    let env = env
        .filter_map(|variable| variable.split_once('='))
        .filter(|(key, _)| VARIABLES.contains(key));
    let ports = config.and_then(|config| config.exposed_ports.as_ref()).into_iter().flatten();
    let ports: BTreeSet<_> = ports.filter_map(|text| port(text)).collect();
    let health = state.and_then(|state| state.health.as_ref()?.status);
    // Replicas of one service must not seem to be different applications.
    let stated = config.and_then(|config| config.labels.as_ref()?.get(api::compose::IMAGE));
    ContainerDetails {
        image: stated.or_else(|| config?.image.as_ref()).cloned().unwrap_or_default(),
        created_unix_ms: container.created.as_deref().and_then(unix_ms).unwrap_or(0),
        started_unix_ms: state.and_then(|state| unix_ms(state.started_at.as_deref()?)).unwrap_or(0),
        has_health_check: matches!(health, Some(STARTING | HEALTHY | UNHEALTHY)),
        ports: ports.into_iter().take(ContainerDetails::MAX_PORTS).collect(),
        env: env.map(|(key, value)| (key.to_owned(), value.to_owned())).collect(),
        ..ContainerDetails::default()
    }
}

/// Charges the details in `body` to the host's `quota`. Details that do not fit are replaced whole
/// by the limit that they exceed, so that the rest of the record can still be written.
pub(super) fn enforce_limits(body: &mut EndpointBody, quota: &mut usize) {
    let Some(details) = &body.container else { return };
    let fits = body.draft().value.is_some_and(|value| value.len() <= MAX_RECORD);
    let exceeded = if fits { details.charge(quota).err() } else { Some(DetailsLimit::Container) };
    if exceeded.is_some() {
        body.container = Some(Box::new(ContainerDetails { exceeded, ..Default::default() }));
    }
}

/// Parses a port such as `80` or `53/udp`.
fn port(text: &str) -> Option<(u16, Protocol)> {
    let (number, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let mut known = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp].into_iter();
    Some((number.parse().ok()?, known.find(|known| known.to_string() == protocol)?))
}

fn unix_ms(time: &str) -> Option<u64> {
    let since = humantime::parse_rfc3339(time).ok()?.duration_since(UNIX_EPOCH).ok()?;
    since.as_millis().try_into().ok()
}

/// The size of a record with details. The rest is for ports that Docker publishes later.
const MAX_RECORD: usize = Record::MAX_VALUE - (4 << 10);
/// The variables that nginx-proxy's template reads from each container. A prefix would also match
/// unrelated variables, such as Python's `VIRTUAL_ENV`.
const VARIABLES: [&str; 17] = [
    "ACME_HTTP_CHALLENGE_LOCATION",
    "CERT_NAME",
    "ENABLE_HTTP_ON_MISSING_CERT",
    "EXTERNAL_HTTPS_PORT",
    "EXTERNAL_HTTP_PORT",
    "HSTS",
    "HTTPS_METHOD",
    "NETWORK_ACCESS",
    "SERVER_TOKENS",
    "SSL_POLICY",
    "VIRTUAL_DEST",
    "VIRTUAL_HOST",
    "VIRTUAL_HOST_MULTIPORTS",
    "VIRTUAL_PATH",
    "VIRTUAL_PORT",
    "VIRTUAL_PROTO",
    "VIRTUAL_ROOT",
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_of_a_release_has_the_image_name_of_its_file() {
        let labels = serde_json::json!({api::compose::IMAGE: "shop/web"});
        let config = serde_json::json!({"Image": "overlayd.invalid/web:shop-1", "Labels": labels});
        let inspected = serde_json::from_value(serde_json::json!({"Config": config}));
        assert_eq!(read(&inspected.expect("as Docker sends it")).image, "shop/web");
    }

    #[test]
    fn only_proxy_variables_are_read_from_the_environment() {
        let inspected = serde_json::json!({
            "Created": "1970-01-01T00:00:01.5Z",
            "State": {"StartedAt": "1970-01-01T00:00:02.123456789Z", "Health": {"Status": "starting"}},
            "Config": {
                "Image": "shop/web",
                "Env": ["PASSWORD=x", "VIRTUAL_ENV=/venv", "HSTS=max-age=1", "VIRTUAL_HOST"],
                "ExposedPorts": {"80/tcp": {}, "53/udp": {}, "x/tcp": {}},
            },
        });
        let expected = ContainerDetails {
            image: "shop/web".into(),
            created_unix_ms: 1500,
            started_unix_ms: 2123,
            has_health_check: true,
            ports: [(53, Protocol::Udp), (80, Protocol::Tcp)].into(),
            env: [("HSTS".into(), "max-age=1".into())].into(),
            ..ContainerDetails::default()
        };
        assert_eq!(read(&serde_json::from_value(inspected).expect("as Docker sends it")), expected);
    }
}
