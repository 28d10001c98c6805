//! The versions of overlayd, in the order of Semantic Versioning.

use std::fmt;

/// A version such as `0.4.0` or `0.4.0-rc.1`. Its text is safe to print and to use in a file name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Version {
    numbers: [u64; 3],
    is_final: bool,
    pre_release: Vec<Identifier>,
    text: String,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Identifier {
    Number(u64),
    Word(String),
}

const MAX_LENGTH: usize = 64;

impl Version {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".-".contains(&byte);
        if text.len() > MAX_LENGTH || !text.bytes().all(is_allowed) {
            return None;
        }
        let (core, suffix) = text.split_once('-').unwrap_or((text, ""));
        let numbers: Option<Vec<_>> = core.split('.').map(|number| number.parse().ok()).collect();
        let identifier =
            |part: &str| part.parse().map_or(Identifier::Word(part.into()), Identifier::Number);
        Some(Self {
            numbers: numbers?.try_into().ok()?,
            is_final: suffix.is_empty(),
            pre_release: suffix.split('.').map(identifier).collect(),
            text: text.to_owned(),
        })
    }

    /// The major and the minor number.
    pub(super) fn series(&self) -> (u64, u64) {
        let [major, minor, _] = self.numbers;
        (major, minor)
    }
}

impl fmt::Display for Version {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_compare_by_value_and_a_pre_release_comes_first() {
        let ascending = ["0.9.0", "0.10.0-beta", "0.10.0-rc.2", "0.10.0-rc.10", "0.10.0", "1.0.0"];
        assert!(ascending.map(|text| Version::parse(text).expect(text)).is_sorted());
        for invalid in ["", "0.4", "client-0.4.0", "0.4.0-/../x", "0.4.0-\u{1b}"] {
            assert_eq!(Version::parse(invalid), None);
        }
    }
}
