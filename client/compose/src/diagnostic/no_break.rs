//! Names the no-break spaces that cause errors. Text that is copied from a web page has them. They
//! look like spaces, but YAML reads them as a part of a key or a value.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Diagnostic, Place, Severity};

const NO_BREAK: [char; 3] = ['\u{a0}', '\u{2007}', '\u{202f}'];

/// The column and the character of the first no-break space in each line, by file and line.
#[derive(Debug, Default)]
pub(crate) struct NoBreakSpaces(BTreeMap<(Arc<str>, u32), (usize, char)>);

impl NoBreakSpaces {
    /// Records those of a file, except in comments.
    pub(crate) fn scan(&mut self, file: &Arc<str>, text: &str) {
        for (number, line) in (1..).zip(text.lines()).filter(|(_, line)| !line.starts_with('#')) {
            let code = line.split_once(" #").map_or(line, |(code, _)| code);
            if let Some(found) = (1..).zip(code.chars()).find(|(_, c)| NO_BREAK.contains(c)) {
                self.0.insert((file.clone(), number), found);
            }
        }
    }

    /// The nearest one before the line of a syntax error. The parser often fails only at the next key.
    pub(crate) fn describe_earlier(&self, place: &Place) -> Option<String> {
        let file = || place.file.clone();
        let ((_, line), found) = self.0.range((file(), 0)..=(file(), place.line)).next_back()?;
        (*line < place.line).then(|| describe(*line, *found))
    }

    /// Extends an error in a line that has one, or a notice that quotes one.
    pub(super) fn explain(&self, diagnostic: &mut Diagnostic) {
        let Some(Place { file, line, .. }) = &diagnostic.place else { return };
        let is_affected =
            diagnostic.severity == Severity::Error || diagnostic.message.contains(NO_BREAK);
        if let Some(found) = self.0.get(&(file.clone(), *line)).filter(|_| is_affected) {
            diagnostic.message += &describe(*line, *found);
        }
    }
}

fn describe(line: u32, (column, character): (usize, char)) -> String {
    let code = u32::from(character);
    format!(
        "; line {line} has a no-break space (U+{code:04X}) in column {column}, so replace it with an ordinary space"
    )
}
