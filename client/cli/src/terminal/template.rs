//! Docker's `--format`: `json`, `raw`, `table`, `table TEMPLATE`, or a Go template.

use std::collections::BTreeMap;

use api::error::{Failure, harmless};
use gotmpl::{MissingKey, Template, TemplateError, Value};

use super::output::{columns, list};

/// The functions that Docker adds to Go's.
const FUNCTIONS: [&str; 8] =
    ["join", "json", "lower", "pad", "split", "title", "truncate", "upper"];
const MAX_PADDING: i64 = 1_000;
/// Docker's columns are at least 10 characters wide, including the gap.
const MIN_CELL_WIDTH: usize = 7;

/// A field's name, such as `DesiredState`, and how to get its value.
pub(crate) type Field<T> = (&'static str, fn(&T) -> String);

/// Formats `items`. The plain format `table` has the columns that `default` names.
pub(crate) fn render<T>(
    format: &str,
    fields: &[Field<T>],
    default: &[&str],
    items: &[T],
) -> Result<String, Failure> {
    let action = |name: &&str| format!("{{{{.{name}}}}}");
    let raw_line = |name| format!("{}: {}\n", words(name, '_').to_lowercase(), action(&name));
    let source = match format {
        "json" => "{{json .}}".to_owned(),
        "raw" => default.iter().copied().map(raw_line).collect(),
        "table" => Vec::from_iter(default.iter().map(action)).join("\t"),
        _ => format.strip_prefix("table").unwrap_or(format).trim_matches(' ').to_owned(),
    };
    let source = source.replace(r"\t", "\t").replace(r"\n", "\n");
    let invalid = |error: TemplateError| {
        let names = list(fields.iter().map(|(name, _)| format!(".{name}")));
        Failure::new("the template of --format is invalid")
            .because_of(error.to_string())
            .hint(format!("use Go's template syntax with the fields {names}"))
    };
    let row = |value: &dyn Fn(&Field<T>) -> String| {
        let cells = fields.iter().map(|field| (field.0.to_owned(), cell(field.0, value(field))));
        Value::from(BTreeMap::from_iter(cells))
    };

    let (template, mut text) = (parse(&source, false).map_err(invalid)?, String::new());
    for item in items {
        let values = row(&|(_, value)| harmless(&value(item), &[]).into_owned());
        template.execute_fmt(&mut text, &values).map_err(invalid)?;
        text.push('\n');
    }
    if !format.starts_with("table") {
        return Ok(text);
    }
    let (titles, mut header) = (row(&|(name, _)| words(name, ' ').to_uppercase()), String::new());
    // As in Docker, a template may suit only the values, such as one that takes their second part.
    let _ = parse(&source, true).map_err(invalid)?.execute_fmt(&mut header, &titles);
    let cells =
        |line: &str| line.split('\t').map(|cell| format!("{cell:MIN_CELL_WIDTH$}")).collect();
    Ok(columns(&Vec::from_iter(header.split('\n').chain(text.lines()).map(cells))))
}

/// A node's `.Self` is the only field of Docker's listings that is a Boolean.
fn cell(name: &str, text: String) -> Value {
    if name == "Self" { Value::Bool(text == "true") } else { Value::from(text) }
}

/// Separates the words of a field's name.
fn words(name: &str, separator: char) -> String {
    let mut text = String::new();
    for letter in name.chars() {
        if letter.is_uppercase() && text.ends_with(char::is_lowercase) {
            text.push(separator);
        }
        text.push(letter);
    }
    text
}

/// In a header, Docker's functions only pad the titles.
fn parse(source: &str, is_header: bool) -> gotmpl::Result<Template> {
    let mut template = Template::new("format").missing_key(MissingKey::Error);
    for name in FUNCTIONS {
        template = template.func(name, move |arguments| {
            let keeps_title = is_header && name != "pad";
            let result =
                if keeps_title { arguments.first().cloned() } else { call(name, arguments) };
            result.ok_or_else(|| TemplateError::Exec(format!("wrong arguments for {name}")))
        });
    }
    template.parse(source)
}

fn call(function: &str, arguments: &[Value]) -> Option<Value> {
    use Value::{Int, List, String as Text};
    let spaces =
        |count: i64| (0..=MAX_PADDING).contains(&count).then(|| " ".repeat(count as usize));
    let text = match (function, arguments) {
        ("join", [List(items), Text(separator)]) => {
            Vec::from_iter(items.iter().map(Value::to_string)).join(separator)
        }
        ("json", [value]) => json(value).to_string(),
        ("lower", [Text(text)]) => text.to_lowercase(),
        ("pad", [Text(text), Int(_), Int(_)]) if text.is_empty() => String::new(),
        ("pad", [Text(text), Int(left), Int(right)]) => {
            format!("{}{text}{}", spaces(*left)?, spaces(*right)?)
        }
        ("split", [Text(text), Text(separator)]) => {
            let parts = text.split(&**separator);
            let parts = parts.filter(|part| !separator.is_empty() || !part.is_empty());
            return Some(List(parts.map(Value::from).collect()));
        }
        ("title", [Text(text)]) => text.chars().fold(String::new(), |mut title, letter| {
            let is_in_word = title.ends_with(|last: char| last.is_alphanumeric() || last == '_');
            title.push(if is_in_word { letter } else { letter.to_ascii_uppercase() });
            title
        }),
        ("truncate", [Text(text), Int(length)]) => {
            text.chars().take(usize::try_from(*length).ok()?).collect()
        }
        ("upper", [Text(text)]) => text.to_uppercase(),
        _ => return None,
    };
    Some(text.into())
}

fn json(value: &Value) -> serde_json::Value {
    match value {
        Value::String(text) => (**text).into(),
        Value::List(items) => items.iter().map(json).collect(),
        Value::Map(map) => map.iter().map(|(key, value)| (&**key, json(value))).collect(),
        scalar => scalar.to_string().parse().unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn formatted(format: &str, state: &'static str) -> Result<String, Failure> {
        let fields: [Field<&str>; 2] =
            [("ID", |_| "a_b:c".into()), ("CurrentState", |state| (*state).into())];
        render(format, &fields, &["ID", "CurrentState"], &[state])
    }

    #[test]
    fn formats_have_the_shapes_of_docker() {
        for (format, expected) in [
            ("table", "ID        CURRENT STATE\na_b:c     Up\n"),
            ("json", "{\"CurrentState\":\"Up\",\"ID\":\"a_b:c\"}\n"),
            ("raw", "id: a_b:c\ncurrent_state: Up\n\n"),
            (r" {{title .ID}}\t{{.CurrentState | upper}} ", "A_b:C\tUP\n"),
            (
                r"table {{truncate .ID 1}}\t{{lower .CurrentState}}",
                "ID        CURRENT STATE\na         up\n",
            ),
            (
                r#"{{join (split .ID ":") "/"}}{{pad .ID 1 2}}{{json (len .ID)}}"#,
                "a_b/c a_b:c  5\n",
            ),
            (r#"{{if ne .CurrentState "Up"}}{{.ID}}{{end}}"#, "\n"),
        ] {
            assert_eq!(formatted(format, "Up").expect(format), expected);
        }
    }

    #[test]
    fn invalid_template_names_the_fields() {
        for format in ["{{.Id}}", "{{.ID", "{{nope .ID}}", "{{pad .ID 0 99999999999}}"] {
            let hint = formatted(format, "Up").expect_err(format).hint.expect("a hint");
            assert!(hint.ends_with(".ID, .CurrentState"), "{hint}");
        }
    }

    #[test]
    fn value_cannot_add_a_row_or_a_column() {
        assert_eq!(formatted("{{.CurrentState}}", "a\nb\tc").expect("valid"), "a\\nb\\tc\n");
    }
}
