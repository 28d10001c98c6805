//! Reads the words and flags of a service's command line.

use crate::model::Service;
use crate::project::values::items;

/// The flags in the service's command line, in lower case, with their values.
pub(super) fn flags(service: &Service) -> Vec<(String, String)> {
    let mut words = words(service).into_iter().peekable();
    let mut flags = Vec::new();
    while let Some(word) = words.next() {
        let Some(flag) = word.strip_prefix("--") else { continue };
        let (name, value) = match flag.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (flag, words.next_if(|next| !next.starts_with('-'))),
        };
        flags.push((name.to_ascii_lowercase(), value.unwrap_or_default()));
    }
    flags
}

pub(super) fn flag(service: &Service, name: &str) -> Option<String> {
    flags(service).into_iter().find(|(flag, _)| flag == name).map(|(_, value)| value)
}

/// The words of `entrypoint` and `command`, also within a script for a shell.
pub(super) fn words(service: &Service) -> Vec<String> {
    let arguments = ["entrypoint", "command"].into_iter().flat_map(|key| items(&service.body[key]));
    let lines = arguments.filter_map(|argument| argument.as_str()).flat_map(str::lines);
    let code = lines.filter(|line| !line.trim_start().starts_with('#'));
    let words = code.flat_map(str::split_whitespace).filter(|word| *word != "\\");
    words.map(|word| word.replace(['"', '\''], "")).collect()
}
