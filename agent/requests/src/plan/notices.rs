//! Groups the notices that several services of a request share.

use std::collections::BTreeMap;

/// Joins the notices `service NAME: TEXT` that have the same text, at the position of the first.
pub(super) fn grouped(notices: &[String]) -> Vec<String> {
    fn parts(notice: &str) -> Option<(&str, &str)> {
        notice.strip_prefix("service ")?.split_once(": ").filter(|(name, _)| !name.contains(' '))
    }
    let mut services: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (name, text) in notices.iter().filter_map(|notice| parts(notice)) {
        services.entry(text).or_default().push(name);
    }
    let line = |notice: &String| {
        let Some((name, text)) = parts(notice) else { return Some(notice.clone()) };
        let names = services.remove(text)?;
        if names.len() == 1 {
            return Some(notice.clone());
        }
        let also = names[1..names.len().min(SHOWN)].join(", ");
        let more = if names.len() > SHOWN { ", ..." } else { "" };
        Some(format!("service {name}: {text} ({} services; also {also}{more})", names.len()))
    };
    notices.iter().filter_map(line).collect()
}

/// How many services a notice names.
const SHOWN: usize = 3;
