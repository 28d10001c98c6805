//! Formats the changes of `apply`, `diff` and `rm`.

use api::error::harmless;
use api::mask;
use api::types::{ApplyAnswer, Change, FieldChange};

/// Lists each change, followed by its settings: `+` creates, `~` updates and `-` removes.
pub(super) fn text(answer: &ApplyAnswer) -> String {
    if answer.changes.is_empty() {
        return "Nothing to change.\n".to_owned();
    }
    answer.changes.iter().map(change).collect()
}

/// The ID of each object that changes, or its name if it has no ID yet.
pub(super) fn names(answer: &ApplyAnswer) -> String {
    let name = |change: &Change| change.id.clone().unwrap_or_else(|| change.name.clone());
    answer.changes.iter().map(|change| line(&name(change))).collect()
}

fn change(change: &Change) -> String {
    let sign = match change.action.as_str() {
        "create" => '+',
        "update" => '~',
        _ => '-',
    };
    let mut text = line(&format!("{sign} {} {}", change.subject, change.name));
    let names: Vec<_> = change.fields.iter().map(|field| harmless(&field.field, &[])).collect();
    let width = names.iter().map(|name| name.chars().count()).max().unwrap_or(0);
    for (name, field) in names.iter().zip(&change.fields) {
        let Some(value) = value(field) else { continue };
        text += &line(format!("    {name:<width$}   {value}").trim_end_matches(' '));
    }
    text
}

fn value(field: &FieldChange) -> Option<String> {
    let shown =
        |text: &String| if field.field == "health" { mask::health(text) } else { text.clone() };
    Some(match (field.before.as_ref().map(shown), field.after.as_ref().map(shown)) {
        (None, after) => after?,
        (Some(before), Some(after)) if before == after => {
            format!("{after} (the masked part changes)")
        }
        (Some(before), Some(after)) => format!("{before} -> {after}"),
        (Some(before), None) => format!("{before} -> -"),
    })
}

/// Escapes `text` and ends the line. A newline in a label could otherwise forge a line of the plan.
pub(super) fn line(text: &str) -> String {
    format!("{}\n", harmless(text, &[]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_changes_there_is_nothing_to_list() {
        assert_eq!(text(&ApplyAnswer::default()), "Nothing to change.\n");
        assert_eq!(names(&ApplyAnswer::default()), "");
    }

    fn update(field: &str, before: &str, after: &str) -> String {
        let (before, after) = (Some(before.into()), Some(after.into()));
        change(&Change {
            action: "update".into(),
            subject: "service".into(),
            name: "shop_db".into(),
            id: None,
            fields: vec![FieldChange { field: field.into(), before, after }],
        })
    }

    #[test]
    fn a_label_cannot_forge_a_line() {
        let text = update("label a\nb", "\u{1b}[2J\t", "x\n- service bank\u{202e}\n");
        let field = r"    label a\nb   \u{1b}[2J\t -> x\n- service bank\u{202e}\n";
        assert_eq!(text, format!("~ service shop_db\n{field}\n"));
    }

    #[test]
    fn a_changed_password_is_a_masked_change() {
        let text =
            update("health", "exec redis-cli -a old every 5s", "exec redis-cli -a new every 5s");
        assert!(
            text.ends_with("   exec redis-cli *** every 5s (the masked part changes)\n"),
            "{text}"
        );
    }
}
