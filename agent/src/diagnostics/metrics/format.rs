//! Chooses between OpenMetrics and the Prometheus text format, which `promtool` and many other
//! tools read.
//!
//! For these metrics the formats differ only in a counter's metadata: OpenMetrics names the family
//! without `_total`. The final `# EOF` is a comment in the Prometheus format.

use std::collections::BTreeSet;

use axum::http::HeaderMap;
use axum::http::header::{ACCEPT, CONTENT_TYPE, VARY};
use axum::response::{IntoResponse, Response};

/// Converts OpenMetrics text to the format that the request accepts.
pub(crate) fn respond(request: &HeaderMap, text: &str) -> Response {
    let (content_type, body) = if accepts_openmetrics(request) {
        (OPENMETRICS, text.to_owned())
    } else {
        (PROMETHEUS, to_prometheus(text))
    };
    ([(CONTENT_TYPE, content_type), (VARY, "accept")], body).into_response()
}

/// Whether the request accepts OpenMetrics. A request without `Accept` gets that format.
fn accepts_openmetrics(request: &HeaderMap) -> bool {
    let values = request.get_all(ACCEPT).iter().filter_map(|value| value.to_str().ok());
    let is_openmetrics = |range: &str| {
        let mut parts = range.split(';').map(str::trim);
        let is_zero = |weight: &str| weight.parse() == Ok(0.0_f32);
        parts.next().is_some_and(|media_type| {
            media_type.eq_ignore_ascii_case("application/openmetrics-text")
        }) && !parts.any(|parameter| parameter.strip_prefix("q=").is_some_and(is_zero))
    };
    !request.contains_key(ACCEPT) || values.flat_map(|value| value.split(',')).any(is_openmetrics)
}

fn to_prometheus(text: &str) -> String {
    let types = text.lines().filter_map(|line| line.strip_prefix("# TYPE "));
    let counters: BTreeSet<_> = types.filter_map(|rest| rest.strip_suffix(" counter")).collect();
    let mut converted = String::with_capacity(text.len());
    for line in text.split_inclusive('\n') {
        let metadata = line.strip_prefix("# HELP ").or_else(|| line.strip_prefix("# TYPE "));
        match metadata
            .and_then(|rest| rest.split(' ').next())
            .filter(|name| counters.contains(name))
        {
            Some(name) => converted.push_str(&line.replacen(name, &format!("{name}_total"), 1)),
            None => converted.push_str(line),
        }
    }
    converted
}

const OPENMETRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
const PROMETHEUS: &str = "text/plain; version=0.0.4; charset=utf-8";

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;

    use super::*;

    /// `promtool check metrics` fails with "no help text" if a counter's metadata lacks `_total`.
    #[test]
    fn counter_metadata_has_the_name_of_the_samples() {
        let text =
            "# HELP a A\n# TYPE a counter\na_total 1\n# HELP ab B\n# TYPE ab gauge\nab 2\n# EOF\n";
        let expected = text.replace("HELP a ", "HELP a_total ").replace("TYPE a ", "TYPE a_total ");
        assert_eq!(to_prometheus(text), expected);
    }

    #[test]
    fn openmetrics_is_for_clients_that_ask_for_it_or_state_nothing() {
        assert!(accepts_openmetrics(&HeaderMap::new()));
        for (accept, expected) in [
            (
                "application/openmetrics-text;version=1.0.0,text/plain;version=0.0.4;q=0.5,*/*;q=0.1",
                true,
            ),
            ("text/plain, application/openmetrics-text; q=0", false),
            ("*/*", false),
        ] {
            let request = HeaderMap::from_iter([(ACCEPT, HeaderValue::from_static(accept))]);
            assert_eq!(accepts_openmetrics(&request), expected, "{accept}");
        }
    }
}
