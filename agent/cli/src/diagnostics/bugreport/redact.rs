//! Keeps secrets out of a bug report.
//!
//! API responses and log records are filtered through allow lists of field names, so a new field is
//! redacted until it is listed here. Tokens, keys and the output of health checks are then redacted
//! from the remaining text, because messages can quote them.

use serde_json::Value;

const REDACTED: &str = "[redacted]";

/// API fields whose strings are kept. The fields of a nested object must be listed too. Numbers,
/// booleans and the keys of maps are always kept.
const API_FIELDS: &str = "
    action address admitted affinity aliases allow_to backend backends check cluster code conflicts converged data_plane detail
    differing discovery_labels domain driver egress encryption endpoint error expose external failed gateways health hint home host_ip hub id ifname
    interface ip_ranges ips limits listen mac members message mode mtu name name_held_by names netns network networks node nodes not_asked notices
    parent paths peers phase ports prefer_same probe problems project protocol provisional_name requested_by role select service set_by severity source_ip sources state
    relay_address relayed steps subject subnets transport truncated tunnels unreachable unsupported version via vips weights workers_may";
/// API fields that map names to names, addresses or ports. They are kept whole.
const API_MAPS: &str = "aux_addresses links parents port_names routes";
/// Event subjects whose name and detail are kept. Each of the two is cut where a label value or a
/// token starts.
const EVENT_SUBJECTS: &str =
    "agent backend cluster endpoint network node policy port problem service token";
/// Log fields that are kept, including the fields in systemd's own messages.
const LOG_FIELDS: &str = "
    address after_ms at backend build by chain cluster code container copy docker ended endpoint endpoints error failed family
    fault faults file first found from generation grants had health holding in_sync ip ipv4 ipv6 is_new kept level link listen
    log mac manager message method mtu name namespace network networks node now ns number of origin other outside owner pass
    path path.drops_fragments peer pid port ports purpose ranges read reason records refusal ring role router run_dir sandbox
    server service serving set socket stage status step steps table target timestamp to took took_ms upstreams used version
    vni what whole why zone";
/// Text that is followed by a health check's output, a TSIG key or a join code. It is matched
/// case-insensitively.
const BEFORE_SECRETS: [&str; 3] = ["health check is failing: ", "hmac-", "overlayd node approve "];
/// Keywords of `ip` and `nft` that are followed by free text or a tunnel key.
const BEFORE_FREE_TEXT: [&str; 7] =
    [" alias ", " ikey ", " okey ", "comment ", "prefix \"", "# ", "/* "];
/// How a log record in JSON starts.
pub(super) const JSON_RECORD: &str = "{\"timestamp\"";

fn is_listed(list: &str, name: &str) -> bool {
    list.split_ascii_whitespace().any(|listed| listed == name)
}

/// Redacts an API response in place.
pub(super) fn json(value: &mut Value) {
    match value {
        Value::String(string) => *string = string.lines().map(line).collect::<Vec<_>>().join("\n"),
        Value::Array(items) => items.iter_mut().for_each(json),
        Value::Object(fields) => {
            for (name, value) in fields {
                match name.as_str() {
                    // Policies select by name or by `LABEL=VALUE`.
                    "from" | "to" | "allow_from" => map_strings(value, &|s| cut_after(s, &["="])),
                    // A backend's reason ends with its health check's output.
                    "reason" => map_strings(value, &|s| cut_after(s, &[": "])),
                    "events" => match value {
                        Value::Array(events) => events.iter_mut().for_each(event),
                        _ => *value = REDACTED.into(),
                    },
                    name if is_listed(API_FIELDS, name) => json(value),
                    name if is_listed(API_MAPS, name) => map_strings(value, &line),
                    _ => map_strings(value, &|_| REDACTED.to_owned()),
                }
            }
        }
        _ => {}
    }
}

fn event(event: &mut Value) {
    json(event);
    let subject = event["subject"].as_str().unwrap_or_default();
    let is_known = is_listed(EVENT_SUBJECTS, subject);
    // The error that stopped an agent can quote anything.
    let has_error = subject == "agent" && event["action"] != "started";
    for (field, is_kept) in [("name", is_known), ("detail", is_known && !has_error)] {
        let Some(text) = event.get_mut(field) else { continue };
        // Policies are named by `LABEL=VALUE`. The log truncates text, so a token may be too short
        // for `line` to recognise.
        map_strings(text, &|s| {
            if is_kept { cut_after(s, &["=", "ovl1-"]) } else { REDACTED.to_owned() }
        });
    }
}

fn map_strings(value: &mut Value, map: &dyn Fn(&str) -> String) {
    match value {
        Value::String(string) => *string = map(string),
        Value::Array(items) => items.iter_mut().for_each(|item| map_strings(item, map)),
        Value::Object(fields) => fields.values_mut().for_each(|field| map_strings(field, map)),
        _ => {}
    }
}

/// Redacts the unlisted fields of a log record, in text or JSON.
pub(super) fn log_line(record: &str) -> String {
    if let Some(start) = record.find(JSON_RECORD).filter(|at| !record[..*at].contains('=')) {
        let (prefix, object) = record.split_at(start);
        let Ok(Value::Object(mut fields)) = serde_json::from_str::<Value>(object) else {
            return format!("{prefix}{REDACTED}");
        };
        fields.iter_mut().filter(|(name, _)| !is_listed(LOG_FIELDS, name)).for_each(
            |(_, value)| {
                *value = REDACTED.into();
            },
        );
        return format!("{prefix}{}", Value::Object(fields));
    }
    // Redact from the first unlisted field to the end of the line. Values are not always quoted, so
    // the end of a value is unknown.
    let is_name = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == '.';
    let is_unlisted = |at: &usize| {
        let name = record[..*at].rsplit(|c| !is_name(c)).next().unwrap_or_default();
        !name.is_empty() && !is_listed(LOG_FIELDS, name)
    };
    match record.match_indices('=').map(|(at, _)| at).find(is_unlisted) {
        Some(at) => format!("{}={REDACTED}", &record[..at]),
        None => record.to_owned(),
    }
}

/// Redacts the comments, aliases and log prefixes in the output of `ip` and `nft`.
pub(super) fn kernel_objects(output: &str) -> String {
    output.lines().map(|line| cut_after(line, &BEFORE_FREE_TEXT) + "\n").collect()
}

/// Redacts free text. `quoted` is a further string to remove.
pub(super) fn text(text: &str, quoted: Option<&str>) -> String {
    let text = quoted.map_or_else(|| text.to_owned(), |quoted| text.replace(quoted, REDACTED));
    text.lines().map(|one| line(one) + "\n").collect()
}

fn line(line: &str) -> String {
    let line = cut_after(line, &BEFORE_SECRETS);
    let is_separator = |c: char| !c.is_ascii_alphanumeric() && !"+/-".contains(c);
    let mut kept = String::with_capacity(line.len());
    for piece in line.split_inclusive(is_separator) {
        let word = piece.trim_end_matches(is_separator);
        // A WireGuard key is 32 bytes in base64: 43 characters and `=`.
        let is_key = word.len() == 43 && piece.ends_with('=');
        let is_token = word.len() > 64 && word.to_ascii_lowercase().contains("ovl1-");
        kept.push_str(if is_key || is_token { REDACTED } else { word });
        kept.push_str(&piece[word.len()..]);
    }
    kept
}

/// Replaces everything after the first of `markers`, which are in lower case.
fn cut_after(line: &str, markers: &[&str]) -> String {
    let lower = line.to_ascii_lowercase();
    let ends = markers.iter().filter_map(|marker| Some(lower.find(marker)? + marker.len()));
    ends.min().map_or_else(|| line.to_owned(), |end| format!("{}{REDACTED}", &line[..end]))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_listed_api_fields_keep_their_strings() {
        let response = |secret: &str| {
            json!([{
                "name": "db", "ready": 1, "labels": {"name": secret}, "new_field": [secret],
                "select": [{"service": "db", "labels": {"k": secret}}],
                "health": {"check": {"probe": {"http": {"port": 80, "path": secret, "host": secret}}}},
                "allow_from": ["web", format!("tier={secret}")], "to": format!("k={secret}"),
                "reason": format!("unhealthy: {secret}"), "parents": {"h1": "eth0"},
                "problems": [{"message": format!("db: its health check is failing: {secret}")}],
            }])
        };
        let mut value = response("s3cret");
        json(&mut value);
        assert_eq!(value, response(REDACTED));
    }

    #[test]
    fn events_lose_label_values_tokens_and_unknown_text() {
        let history = |secret: &str| {
            let event = |subject: &str, name: &str, action: &str, detail: &str| {
                json!({
                    "subject": subject, "name": name, "action": action, "detail": detail,
                    "requested_by": "h1", "new_field": secret,
                })
            };
            json!({"unsupported": ["h2"], "events": [
                event("policy", &format!("app: web to tier={secret}"), "created", ""),
                event("problem", "keeper", "appeared", &format!("bad token ovl1-{secret}")),
                event("problem", "service_down", "appeared", &format!("health check is failing: {secret}")),
                event("agent", "h1", "stopped", secret),
                event("agent", "h1", "started", "0.2.0"),
                event("new_subject", secret, "created", secret),
            ]})
        };
        let mut value = history("s3cret");
        json(&mut value);
        assert_eq!(value, history(REDACTED));
    }

    #[test]
    fn only_listed_log_fields_are_kept() {
        for (record, kept) in [
            ("INFO a: up node=h2 port=80", "INFO a: up node=h2 port=80"),
            (
                "INFO a: b endpoint=e output=\"x node=s3cret\"",
                "INFO a: b endpoint=e output=[redacted]",
            ),
            ("INFO a: b output={\"timestamp\":1}", "INFO a: b output=[redacted]"),
            (
                r#"h1: {"timestamp":"t","zz":"s3cret"}"#,
                r#"h1: {"timestamp":"t","zz":"[redacted]"}"#,
            ),
            (r#"{"timestamp":"t","output":"s3c"#, REDACTED),
        ] {
            assert_eq!(log_line(record), kept);
        }
    }

    #[test]
    fn tokens_keys_and_join_codes_are_removed_from_text() {
        let (token, key) = (format!("OVL1-{}", "A".repeat(90)), "a+/b".repeat(11));
        for (before, after) in [
            (format!("bad token \"{token}\" on ovl1-a"), "bad token \"[redacted]\" on ovl1-a"),
            (format!("peer {}= added", &key[..43]), "peer [redacted]= added"),
            ("ä HMAC-SHA256:name:czNjcmV0".into(), "ä HMAC-[redacted]"),
            ("run overlayd node approve 7Q4KX2".into(), "run overlayd node approve [redacted]"),
        ] {
            assert_eq!(text(&before, None).trim_end(), after);
        }
    }

    #[test]
    fn free_text_is_removed_from_kernel_objects() {
        let output =
            "    alias s3cret\n\taccept comment \"s3cret\"\n\tlog prefix \"s3cret\"\n\tdrop\n";
        let kept = kernel_objects(output);
        assert!(!kept.contains("s3cret") && kept.ends_with("\tdrop\n"), "{kept}");
    }
}
