//! Formats the changes of `apply`, `diff` and `rm`.

use api::types::{ApplyAnswer, Change};

/// `+` creates, `~` updates, `-` removes; the settings below.
pub(super) fn text(answer: &ApplyAnswer) -> String {
    if answer.changes.is_empty() {
        return "Nothing to change.\n".to_owned();
    }
    answer.changes.iter().map(change).collect()
}

/// The id of each thing that changes, or the name of one that has none yet.
pub(super) fn names(answer: &ApplyAnswer) -> String {
    let name = |change: &Change| change.id.clone().unwrap_or_else(|| change.name.clone());
    answer.changes.iter().map(|change| format!("{}\n", name(change))).collect()
}

fn change(change: &Change) -> String {
    let sign = match change.action.as_str() {
        "create" => '+',
        "update" => '~',
        _ => '-',
    };
    let mut text = format!("{sign} {} {}\n", change.subject, change.name);
    let width = change.fields.iter().map(|field| field.field.chars().count()).max().unwrap_or(0);
    for field in &change.fields {
        let value = match (&field.before, &field.after) {
            (None, Some(after)) => after.clone(),
            (Some(before), Some(after)) => format!("{before} -> {after}"),
            (Some(before), None) => format!("{before} -> -"),
            (None, None) => continue,
        };
        let line = format!("    {:<width$}   {value}", field.field);
        text.push_str(line.trim_end());
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_changes_there_is_nothing_to_list() {
        assert_eq!(text(&ApplyAnswer::default()), "Nothing to change.\n");
        assert_eq!(names(&ApplyAnswer::default()), "");
    }
}
