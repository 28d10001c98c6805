//! Formats unquoted YAML values as Compose does when it needs text: `0x10` is `16`, `1.0` is `1`, and `True` is `true`.

use super::node::{Kind, Node, Value};

/// The text of a scalar as Compose passes it on.
pub(super) fn canonical(node: &Node) -> Option<String> {
    let Value::Scalar(scalar) = &node.value else { return None };
    let text = scalar.text.as_str();
    if node.kind() == Kind::Boolean {
        return Some(text.to_ascii_lowercase());
    }
    let is_numeric = text.starts_with(|c: char| c.is_ascii_digit() || "+-.".contains(c));
    if !scalar.plain || !is_numeric {
        return Some(text.to_owned());
    }
    let digits = text.replace('_', "");
    Some(integer(&digits).or_else(|| float(&digits)).unwrap_or_else(|| text.to_owned()))
}

/// Go's integer literals, in which a leading zero means octal.
fn integer(text: &str) -> Option<String> {
    let body = text.strip_prefix(['+', '-']).unwrap_or(text).to_ascii_lowercase();
    let (radix, digits) = [("0x", 16), ("0o", 8), ("0b", 2), ("0", 8), ("", 10)]
        .into_iter()
        .find_map(|(prefix, radix)| {
            Some((radix, body.strip_prefix(prefix).filter(|rest| !rest.is_empty())?))
        })?;
    let value = u64::from_str_radix(digits, radix).ok().filter(|_| !digits.starts_with('+'))?;
    Some(format!("{}{value}", if text.starts_with('-') && value > 0 { "-" } else { "" }))
}

/// Go's shortest form, which has an exponent from a million up and below 0.0001.
fn float(text: &str) -> Option<String> {
    let value = text.parse::<f64>().ok().filter(|value| value.is_finite())?;
    let scientific = format!("{value:e}");
    let (digits, exponent) = scientific.split_once('e')?;
    Some(match exponent.parse::<i32>().ok()? {
        -4..6 => value.to_string(),
        exponent => format!("{digits}e{exponent:+03}"),
    })
}
