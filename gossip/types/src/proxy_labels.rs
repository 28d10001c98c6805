//! The container labels that configure reverse proxies and monitoring, which discovery shows.

use std::collections::BTreeSet;

/// The prefixes that every network with discovery shows.
const PREFIXES: [&str; 5] =
    ["traefik.", "caddy", "homepage.", "prometheus.", "com.github.nginx-proxy."];

/// Whether `key` starts with a built-in prefix or with one of `extra`, in any letter case.
pub fn matches(key: &str, extra: &BTreeSet<String>) -> bool {
    let mut prefixes = PREFIXES.iter().copied().chain(extra.iter().map(String::as_str));
    prefixes.any(|prefix| {
        key.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix))
    })
}

/// The fields, functions and strings between the braces of a Go template.
pub fn template_words(value: &str) -> impl Iterator<Item = &str> {
    let openings = value.split("{{").skip(1);
    let actions = openings.filter_map(|rest| Some(rest.split_once("}}")?.0));
    actions.flat_map(|action| action.split([' ', '\n', '(', ')', '|', '$', '"', '`']))
}

/// Whether caddy-docker-proxy evaluates a label. A site's file does not state a custom prefix, so
/// such a label is recognised by the fields that its template reads.
pub fn is_caddy_label(key: &str, value: &str) -> bool {
    key.starts_with("caddy")
        || template_words(value)
            .any(|word| word.starts_with(".Spec.") || word.starts_with(".Labels"))
}

/// Whether a label of Caddy's reads the label `other`, as a field or with `index`.
pub fn caddy_reads_label(key: &str, value: &str, other: &str) -> bool {
    let names_other = |word: &str| {
        word == other || word.split_once(".Labels.").is_some_and(|(_, field)| field == other)
    };
    is_caddy_label(key, value) && template_words(value).any(names_other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_match_by_built_in_or_extra_prefix() {
        let extra = BTreeSet::from(["gatus.".to_owned()]);
        for key in ["traefik.enable", "Traefik.enable", "caddy", "caddy_0.tls", "gatus.url"] {
            assert!(matches(key, &extra), "{key}");
        }
        for key in ["", "gatus", "my.traefik.enable", "caddä"] {
            assert!(!matches(key, &extra), "{key}");
        }
    }
}
