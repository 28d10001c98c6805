//! Validates the names of networks, services and endpoints, which must be usable in DNS.

use codes::ErrorCode;

use crate::failure::Failure;

/// Checks that `name` has at most 200 characters, in dot-separated labels of 1 to 63 lower-case letters, digits, `-` and `_`.
/// A label may not start or end with `-`. `what` names the object in the message, as in "a network".
///
/// # Errors
/// `bad_name` if the name is invalid.
pub fn check_name(what: &str, name: &str) -> Result<(), Failure> {
    let good_label = |label: &str| {
        (1..=63).contains(&label.len())
            && !label.starts_with('-')
            && !label.ends_with('-')
            && label
                .bytes()
                .all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b"-_".contains(&b))
    };
    if name.len() <= 200 && !name.is_empty() && name.split('.').all(good_label) {
        return Ok(());
    }
    Err(Failure::bad_request(
        ErrorCode::BadName,
        format!("{name:?} is not a valid name for {what}"),
    )
    .hint("use lower-case letters, digits, - and _, with at most 63 characters between dots"))
}

/// Converts a container's name to an endpoint name by lower-casing it. Returns `None` if the result is not a valid name.
pub fn resolvable(name: &str) -> Option<String> {
    let name = name.to_lowercase();
    check_name("an endpoint", &name).is_ok().then_some(name)
}

/// Like [`resolvable`], for an alias or host name, which may end with a dot.
pub fn resolvable_alias(alias: &str) -> Option<String> {
    resolvable(alias.strip_suffix('.').unwrap_or(alias))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_dns_names() {
        for good in ["app", "a_b-c", "1", "web.app"] {
            assert!(check_name("a network", good).is_ok(), "{good}");
        }
        for bad in ["", "App", "-a", "a-", "a..b", ".", "a b", "ä", "a/b"] {
            assert!(check_name("a network", bad).is_err(), "{bad}");
        }
    }
}
