//! What may be a name: it resolves.

use crate::failure::Failure;

/// Names are DNS names, so that they resolve: labels of letters, digits, `-` and `_`, 63 at most, lower case.
///
/// # Errors
/// Not such a name.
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
    Err(Failure::bad_request("bad_name", format!("{name:?} cannot name {what}"))
        .hint("lower-case letters, digits, - and _, with dots between labels of at most 63"))
}

/// The name that an endpoint can have of what an engine calls its container: asked for in any case, held in lower case, or none.
pub fn resolvable(name: &str) -> Option<String> {
    let name = name.to_lowercase();
    check_name("an endpoint", &name).is_ok().then_some(name)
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
