//! Images, ages, ports and the order of names, as Docker prints them.

use api::types::{Port, PublishMode};

use crate::terminal::output::{list, span};

/// A sort key under which `web2` precedes `web10`.
pub(super) fn natural_order(name: &str) -> Vec<String> {
    let runs = name.as_bytes().chunk_by(|a, b| a.is_ascii_digit() == b.is_ascii_digit());
    let key = |run: &[u8]| {
        let width = if run[0].is_ascii_digit() { 20 } else { 0 };
        format!("{:0>width$}", String::from_utf8_lossy(run))
    };
    runs.map(key).collect()
}

/// An image with its tag, without Docker Hub's prefix. A tag makes the digest optional.
pub(super) fn image(reference: &str, with_digest: bool) -> String {
    let reference = reference.strip_prefix("docker.io/").unwrap_or(reference);
    let official = reference.strip_prefix("library/").filter(|name| !name.contains('/'));
    let reference = official.unwrap_or(reference);
    let has_tag = |name: &str| name.rfind(':') > name.rfind('/');
    match reference.split_once('@') {
        Some((name, _)) if has_tag(name) && !with_digest => name.to_owned(),
        None if !has_tag(reference) => format!("{reference}:latest"),
        _ => reference.to_owned(),
    }
}

/// The seconds since a time in RFC 3339 format. Another host's clock may be ahead.
pub(super) fn seconds_since(time: Option<&str>) -> Option<u64> {
    Some(humantime::parse_rfc3339(time?).ok()?.elapsed().unwrap_or_default().as_secs())
}

pub(super) fn age(time: Option<&str>) -> String {
    seconds_since(time).map(span).unwrap_or_default()
}

/// A duration as in "Running about a minute ago".
pub(super) fn duration(seconds: u64) -> String {
    let hours = (seconds + 1800) / 3600;
    match (seconds, hours / 24) {
        (0, _) => "less than a second".to_owned(),
        (1, _) => "1 second".to_owned(),
        (2..60, _) => format!("{seconds} seconds"),
        (60..120, _) => "about a minute".to_owned(),
        (120..3600, _) => format!("{} minutes", seconds / 60),
        (3600..5400, _) => "about an hour".to_owned(),
        (_, 0..2) => format!("{hours} hours"),
        (_, days @ 2..14) => format!("{days} days"),
        (_, days @ 14..60) => format!("{} weeks", days / 7),
        (_, days @ 60..730) => format!("{} months", days / 30),
        (_, days) => format!("{} years", days / 365),
    }
}

/// One forwarded port. The fields are in the order of sorting.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Mapping {
    protocol: String,
    address: String,
    published: u32,
    target: u32,
}

/// The ports of the routing mesh, with consecutive ones as ranges: `*:80-81->8080-8081/tcp`.
pub(super) fn ingress_ports(ports: &[Port]) -> String {
    let mut all = mappings(ports, PublishMode::Ingress);
    all.sort();
    let ranges = all.chunk_by(|a, b| {
        (&a.protocol, &a.address, a.published + 1, a.target + 1)
            == (&b.protocol, &b.address, b.published, b.target)
    });
    list(ranges.map(range))
}

/// The ports that each replica publishes on its own host.
pub(super) fn host_ports(ports: &[Port]) -> String {
    Vec::from_iter(mappings(ports, PublishMode::Host).chunks(1).map(range)).join(",")
}

fn mappings(ports: &[Port], mode: PublishMode) -> Vec<Mapping> {
    let single = ports.iter().filter(|port| port.mode == mode).flat_map(|port| {
        (0..u32::from(port.count)).map(|offset| Mapping {
            protocol: port.protocol.to_string(),
            address: port.host_ip.map_or_else(|| "*".to_owned(), |ip| ip.to_string()),
            published: u32::from(port.published) + offset,
            target: u32::from(port.target) + offset,
        })
    });
    single.collect()
}

fn range(consecutive: &[Mapping]) -> String {
    let Mapping { protocol, address, published, target } = &consecutive[0];
    let numbers = |first: &u32| match consecutive.len() as u32 {
        1 => first.to_string(),
        count => format!("{first}-{}", first + count - 1),
    };
    format!("{address}:{}->{}/{protocol}", numbers(published), numbers(target))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_has_a_tag_or_a_digest() {
        for (reference, short) in [
            ("docker.io/library/nginx", "nginx:latest"),
            ("registry:5000/app", "registry:5000/app:latest"),
            ("app:1@sha256:ab", "app:1"),
            ("app@sha256:ab", "app@sha256:ab"),
        ] {
            assert_eq!(image(reference, false), short);
        }
        assert_eq!(image("app:1@sha256:ab", true), "app:1@sha256:ab");
    }

    #[test]
    fn numbers_in_names_sort_by_value() {
        assert!(
            ["db", "web", "web2", "web10", "weba"].is_sorted_by_key(|name| natural_order(name))
        );
    }

    #[test]
    fn durations_round_to_hours() {
        assert_eq!(
            [119, 3599, 5399, 5400, 171_000, 14 * 86_400].map(duration),
            ["about a minute", "59 minutes", "about an hour", "2 hours", "2 days", "2 weeks"]
        );
    }
}
