//! Validates names. An endpoint's name must be a DNS name; networks, projects and services take the
//! names that Compose gives them.

use codes::ErrorCode;
use types::spec::check::{self, MAX_NAME};

use crate::failure::Failure;

/// Checks that `name` has at most 200 characters, in dot-separated labels of 1 to 63 lower-case
/// letters, digits, `-` and `_`. A label may not start or end with `-`. `what` names the object in
/// the message, as in "an endpoint".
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
    let is_valid = name.len() <= 200 && name.split('.').all(good_label);
    let rule = "lower-case letters, digits, - and _, with at most 63 characters between dots";
    require(is_valid, what, name, || format!("use {rule}"))
}

/// Checks a network's name. Upper-case letters are allowed, because Docker matches names exactly.
/// overlayd and DNS match them case-insensitively.
///
/// # Errors
/// `bad_name` if the name is invalid.
pub fn check_network_name(name: &str) -> Result<(), Failure> {
    require(check::check_name(&name.to_ascii_lowercase()), "a network", name, || {
        format!("use at most {MAX_NAME} letters, digits, dots, - and _")
    })
}

/// Checks a project's name.
///
/// # Errors
/// `bad_name` if the name is invalid.
pub fn check_project_name(name: &str) -> Result<(), Failure> {
    require(check::is_project_name(name), "a project", name, || {
        format!("use at most {MAX_NAME} lower-case letters, digits, - and _")
    })
}

/// Checks a service's name.
///
/// # Errors
/// `bad_name` if the name is invalid.
pub fn check_service_name(name: &str) -> Result<(), Failure> {
    require(check::check_name(name), "a service", name, || {
        format!("use at most {MAX_NAME} lower-case letters, digits, dots, - and _")
    })
}

fn require(
    is_valid: bool,
    what: &str,
    name: &str,
    hint: impl FnOnce() -> String,
) -> Result<(), Failure> {
    if is_valid {
        return Ok(());
    }
    let message = format!("{name:?} is not a valid name for {what}");
    Err(Failure::bad_request(ErrorCode::BadName, message).hint(hint()))
}

/// Converts a container's name to an endpoint name by lower-casing it. Returns `None` if the result
/// is not a valid name.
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
    fn endpoint_names_are_dns_names() {
        for good in ["app", "a_b-c", "1", "web.app"] {
            assert!(check_name("an endpoint", good).is_ok(), "{good}");
        }
        for bad in ["", "App", "-a", "a-", "a..b", ".", "a b", "ä", "a/b"] {
            assert!(check_name("an endpoint", bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn an_endpoint_name_has_at_most_200_characters_and_63_between_dots() {
        let label = "a".repeat(63);
        let longest = format!("{label}.{label}.{label}.{}", "a".repeat(8));
        assert_eq!(longest.len(), 200);
        for name in [label, longest] {
            assert_eq!(check_name("an endpoint", &name), Ok(()));
            let too_long = format!("{name}a");
            assert!(check_name("an endpoint", &too_long).is_err(), "{too_long}");
            assert_eq!(resolvable_alias(&too_long), None);
        }
    }

    #[test]
    fn network_names_are_as_docker_spells_them() {
        for good in ["Proxy", "shop_BackEnd", "-net", "net-", "a..b", ".a", &"a".repeat(240)] {
            assert_eq!(check_network_name(good), Ok(()));
        }
        // The Kelvin sign lower-cases to an ASCII `k`.
        for bad in ["", "a b", "a/b", "$(a)", "\u{212a}", &"a".repeat(241)] {
            assert_eq!(check_network_name(bad).expect_err(bad).code, "bad_name");
        }
    }
}
