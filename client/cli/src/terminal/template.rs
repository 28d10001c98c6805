//! Docker's `--format`: `json`, `raw`, `table`, `table TEMPLATE`, or a Go template.

use std::collections::BTreeMap;

use api::error::{Failure, harmless};
use gotmpl::{MissingKey, Template, TemplateError, Value};

use super::output::{columns, list};

/// The functions that Docker adds to Go's. `label` stands for its method `.Label`.
const FUNCTIONS: [&str; 9] =
    ["join", "json", "label", "lower", "pad", "split", "title", "truncate", "upper"];
/// The field from which `label` reads.
const LABEL_MAP: &str = "LabelMap";
const MAX_PADDING: i64 = 1_000;
/// Docker's columns are at least 10 characters wide, including the gap.
const MIN_CELL_WIDTH: usize = 7;

/// A field's name, such as `DesiredState`, and how to get its value.
pub(crate) type Field<T> = (&'static str, fn(&T) -> String);

pub(crate) type Labels = BTreeMap<String, String>;

/// Formats `items`. The plain format `table` has the columns that `default` names.
pub(crate) fn render<T>(
    format: &str,
    fields: &[Field<T>],
    default: &[&str],
    items: &[T],
) -> Result<String, Failure> {
    render_with_labels(format, fields, default, items, None)
}

/// As [`render`]. With `labels`, the template may use Docker's `.Label "KEY"`.
pub(crate) fn render_with_labels<T>(
    format: &str,
    fields: &[Field<T>],
    default: &[&str],
    items: &[T],
    labels: Option<fn(&T) -> Labels>,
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
    let rewritten = labels.map(|_| with_label_function(&source)).filter(|text| *text != source);
    let labels = labels.filter(|_| rewritten.is_some());
    let source = rewritten.unwrap_or(source);
    let invalid = |error: TemplateError| {
        let names = list(fields.iter().map(|(name, _)| format!(".{name}")));
        Failure::new("the template of --format is invalid")
            .because_of(error.to_string())
            .hint(format!("use Go's template syntax with the fields {names}"))
    };
    let row = |value: &dyn Fn(&Field<T>) -> String, labels: Option<Labels>| {
        let cells = fields.iter().map(|field| (field.0.to_owned(), cell(field.0, value(field))));
        let labels = labels.map(|labels| (LABEL_MAP.to_owned(), label_map(labels)));
        Value::from(BTreeMap::from_iter(cells.chain(labels)))
    };

    let template = parse(&source, false).map_err(invalid)?;
    let mut text = String::new();
    for item in items {
        let own_labels = labels.map(|labels| labels(item));
        let values = row(&|(_, value)| harmless(&value(item), &[]).into_owned(), own_labels);
        template.execute_fmt(&mut text, &values).map_err(invalid)?;
        text.push('\n');
    }
    if !format.starts_with("table") {
        return Ok(text);
    }
    let titles = row(&|(name, _)| words(name, ' ').to_uppercase(), Some(Labels::new()));
    let mut header = String::new();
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

/// Turns each call of `.Label` into one of a function, because the template library has no methods.
fn with_label_function(source: &str) -> String {
    let mut source = source.to_owned();
    for (row, quote) in [("$", '"'), ("$", '`'), ("", '"'), ("", '`')] {
        let call = format!("label {row}.{LABEL_MAP} {quote}");
        source = source.replace(&format!("{row}.Label {quote}"), &call);
    }
    source
}

fn label_map(labels: Labels) -> Value {
    let escaped =
        labels.into_iter().map(|(key, value)| (key, Value::from(&*harmless(&value, &[]))));
    Value::from(BTreeMap::from_iter(escaped))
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
            let result = match (name, arguments) {
                ("label", [_, Value::String(key)]) if is_header => Some(label_title(key).into()),
                _ if is_header && name != "pad" => arguments.first().cloned(),
                _ => call(name, arguments),
            };
            result.ok_or_else(|| TemplateError::Exec(format!("wrong arguments for {name}")))
        });
    }
    template.parse(source)
}

fn label_title(key: &str) -> String {
    key.rsplit('.').next().unwrap_or(key).replace(['-', '_'], " ")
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
        ("label", [Value::Map(labels), Text(key)]) => {
            labels.get(key).map(Value::to_string).unwrap_or_default()
        }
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
    fn label_has_its_whole_value_or_is_empty() {
        let labels = |value: &&str| Labels::from([("a.b-c".into(), (*value).into())]);
        let format = r#"table {{.Label "a.b-c" | upper}}\t{{$.Label `x`}}"#;
        let text = render_with_labels(format, &[], &[], &["d,x=\n"], Some(labels)).expect("valid");
        assert_eq!(Vec::from_iter(text.lines().map(str::trim_end)), ["b c       x", r"D,X=\N"]);
    }

    #[test]
    fn value_cannot_add_a_row_or_a_column() {
        assert_eq!(formatted("{{.CurrentState}}", "a\nb\tc").expect("valid"), "a\\nb\\tc\n");
    }
}
