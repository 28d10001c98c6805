//! Rewrites unquoted numbers, booleans and timestamps as Compose prints them: `0x50` is port 80,
//! and label `1.10` is `1.1`.
//!
//! It applies only where Compose accepts such a value. Elsewhere, and under `x-overlayd`, the text
//! stays as written.

use super::node::{Node, Value};

/// Rewrites the scalars of a document.
pub(super) fn resolve(root: &mut Node) {
    walk(root, 0, false);
}

/// Rewrites a value, wherever it is.
pub(super) fn resolve_value(node: &mut Node) {
    walk(node, 0, true);
}

fn walk(node: &mut Node, depth: usize, is_typed: bool) {
    match &mut node.value {
        Value::List(items) => items.iter_mut().for_each(|item| walk(item, depth + 1, is_typed)),
        Value::Map(map) => {
            for entry in &mut map.entries {
                // The first two levels are a section and the key of a service or network.
                let key = if depth < 2 { "" } else { entry.key.as_str() };
                if key != "x-overlayd" {
                    walk(&mut entry.node, depth + 1, is_typed || TYPED_KEYS.contains(&key));
                }
            }
        }
        Value::Scalar(scalar) if is_typed && scalar.plain => {
            if let Some(text) = canonical(&scalar.text) {
                scalar.text = text;
            }
        }
        Value::Scalar(_) => {}
    }
}

fn canonical(text: &str) -> Option<String> {
    if matches!(text, "True" | "TRUE" | "False" | "FALSE") {
        return Some(text.to_ascii_lowercase());
    }
    if !text.starts_with(|c: char| c.is_ascii_digit() || "+-.".contains(c))
        || text.starts_with("._")
    {
        return None;
    }
    let number = text.replace('_', "");
    timestamp(text).or_else(|| integer(&number)).or_else(|| float(&number))
}

/// An integer of 64 bits. A leading zero means octal, as in YAML 1.1.
fn integer(text: &str) -> Option<String> {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text).to_ascii_lowercase();
    let prefixes = [("0x", 16), ("0o", 8), ("0b", 2), ("0", 8), ("", 10)];
    let strip = |(prefix, radix)| Some((unsigned.strip_prefix(prefix)?, radix));
    let (digits, radix) = prefixes.into_iter().find_map(strip)?;
    let value = u64::from_str_radix(digits, radix).ok().filter(|_| !digits.starts_with('+'))?;
    Some(if text.starts_with('-') { format!("-{value}") } else { value.to_string() })
}

/// A float as Go's `%v` prints it.
fn float(text: &str) -> Option<String> {
    let value = text.parse::<f64>().ok().filter(|value| value.is_finite())?;
    let scientific = format!("{value:e}");
    let (mantissa, exponent) = scientific.split_once('e')?;
    Some(match exponent.parse::<i32>().ok()? {
        -4..6 => value.to_string(),
        exponent => format!("{mantissa}e{exponent:+03}"),
    })
}

/// A date, with an optional time, as Go prints a `time.Time`.
fn timestamp(text: &str) -> Option<String> {
    let (date, time) = text.split_once(['T', 't', ' ']).unwrap_or((text, "0:0:0"));
    let [year, month, day] = three_numbers(date, '-', 4)?;
    let (time, zone) = time.split_at(time.find(['Z', '+', '-']).unwrap_or(time.len()));
    let (time, fraction) = time.split_once('.').unwrap_or((time, "0"));
    let [hour, minute, second] = three_numbers(time, ':', 2)?;
    let is_leap = year % 4 == 0 && (year % 100 != 0 || year % 400 == 0);
    let days = match month {
        2 => 28 + u16::from(is_leap),
        4 | 6 | 9 | 11 => 30,
        1..=12 => 31,
        _ => return None,
    };
    let is_valid = date.find('-') == Some(4)
        && (1..=days).contains(&day)
        && (hour < 24 && minute < 60 && second < 60)
        && is_digits(fraction)
        && text.contains(['T', 't']) != zone.is_empty();
    if !is_valid {
        return None;
    }
    let zone = match zone {
        "" | "Z" | "+00:00" | "-00:00" => "+0000 UTC".to_owned(),
        _ => {
            let (hours, minutes) = zone.split_once(':')?;
            let is_offset = hours.len() == 3 && minutes.len() == 2 && !hours.starts_with('Z');
            (is_offset && is_digits(&hours[1..]) && is_digits(minutes))
                .then(|| format!("{hours}{minutes} {hours}{minutes}"))?
        }
    };
    let fraction = fraction[..fraction.len().min(9)].trim_end_matches('0');
    let point = if fraction.is_empty() { "" } else { "." };
    let date = format!("{year:04}-{month:02}-{day:02}");
    Some(format!("{date} {hour:02}:{minute:02}:{second:02}{point}{fraction} {zone}"))
}

/// Parses three numbers. The first has at most `first_digits` digits, and the others at most two.
fn three_numbers(text: &str, separator: char, first_digits: usize) -> Option<[u16; 3]> {
    let mut parts = text.splitn(3, separator);
    let mut next =
        |digits| parts.next().filter(|part| part.len() <= digits && is_digits(part))?.parse().ok();
    Some([next(first_digits)?, next(2)?, next(2)?])
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// The keys that overlayd reads and under which Compose accepts values other than strings.
const TYPED_KEYS: [&str; 8] =
    ["driver_opts", "expose", "labels", "ports", "read_only", "replicas", "retries", "scale"];

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected values are what Compose 5.5.1 produces for a label.
    #[test]
    fn scalars_are_printed_as_in_compose() {
        let cases = [
            ("0", "0"),
            ("0o17", "15"),
            ("-017", "-15"),
            ("089", "89"),
            ("0X50", "80"),
            ("0b11", "3"),
            ("+1_000", "1000"),
            ("18446744073709551615", "18446744073709551615"),
            ("99999999999999999999", "1e+20"),
            ("1e3", "1000"),
            ("1.10", "1.1"),
            (".5", "0.5"),
            ("0.0001", "0.0001"),
            ("1e-5", "1e-05"),
            ("1000000.0", "1e+06"),
            ("123456789.5", "1.234567895e+08"),
            ("TRUE", "true"),
            ("2001-1-1", "2001-01-01 00:00:00 +0000 UTC"),
            ("2001-01-01 10:00:00", "2001-01-01 10:00:00 +0000 UTC"),
            ("2001-01-01t10:00:00.50+02:00", "2001-01-01 10:00:00.5 +0200 +0200"),
        ];
        for (text, expected) in cases {
            assert_eq!(canonical(text).as_deref(), Some(expected), "{text}");
        }
        let strings =
            ["yes", "_1", "._5", "1:30", "0o8", "1e400", "-inf", "1.2.3", "80-90", "2001-02-29"];
        for text in strings {
            assert_eq!(canonical(text), None, "{text}");
        }
    }
}
