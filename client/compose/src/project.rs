//! Determines the project name: from `-p`, `COMPOSE_PROJECT_NAME`, the last file's `name`, or the
//! directory, in that order.

use super::Request;
use super::diagnostic::Findings;
use super::fields;
use super::interpolate::{self, Variables};
use super::node::{Mark, Node};

/// The project name; `None` if it is missing or invalid.
pub(super) fn name(
    request: &Request,
    documents: &mut [Node],
    variables: &Variables,
    findings: &mut Findings,
) -> Option<String> {
    let mut named = None;
    for root in documents {
        let Some(node) = root.map_mut().and_then(|map| map.get_mut("name")) else { continue };
        interpolate::value(node, variables, findings);
        let is_empty = node.is_null() || node.scalar() == Some("");
        if !is_empty && node.mark != Mark::Reset {
            named = Some(node.clone());
        }
    }
    let given = [
        ("-p", request.project.as_ref()),
        ("COMPOSE_PROJECT_NAME", variables.get("COMPOSE_PROJECT_NAME")),
    ];
    for (origin, name) in given {
        let Some(name) = name.filter(|name| !name.is_empty()) else { continue };
        if normalised(name) == *name {
            return Some(name.clone());
        }
        if origin != "-p" {
            findings.secrets.add_variable(origin, name);
        }
        findings
            .error_anywhere(format!("{origin}: `{name}` is not a valid project name"))
            .hint(hint(name));
        return None;
    }
    if let Some(node) = named {
        let written = fields::word("`name`", &node, findings)?;
        let name = normalised(&written);
        if name.is_empty() {
            let message = format!("`{written}` is not a valid project name");
            findings.error(&node.place, message).hint(hint(&written));
            return None;
        }
        return Some(name);
    }
    let name = normalised(request.directory.as_deref().unwrap_or_default());
    if name.is_empty() {
        findings
            .error_anywhere("the project has no name")
            .hint("pass `-p NAME`, or set `name: NAME` in the file");
        return None;
    }
    Some(name)
}

fn hint(name: &str) -> String {
    let near = normalised(name);
    if near.is_empty() {
        "use lower-case letters, digits, `-` and `_`, starting with a letter or digit".into()
    } else {
        format!("use `{near}`")
    }
}

fn normalised(name: &str) -> String {
    let lower = name.to_lowercase();
    let kept: String = lower
        .chars()
        .filter(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || "-_".contains(*c))
        .collect();
    kept.trim_start_matches(['-', '_']).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Source, read};

    fn project(file: &str, set: impl FnOnce(&mut Request)) -> String {
        let text = format!("{file}\nservices: {{web: }}\n");
        let mut request = Request {
            files: vec![Source { name: "f".into(), text }],
            directory: Some("My Shop.2".into()),
            ..Request::default()
        };
        set(&mut request);
        read(&request).map_or_else(|problems| problems.to_string(), |read| read.stack.project)
    }

    #[test]
    fn project_name_comes_from_flag_then_environment_then_file_then_directory() {
        let environment = |request: &mut Request| {
            request.environment.insert("COMPOSE_PROJECT_NAME".into(), "env".into());
        };
        assert_eq!(project("", |_| ()), "myshop2");
        assert_eq!(project("name: file", |_| ()), "file");
        assert_eq!(project("name: _My.Shop-", |_| ()), "myshop-");
        assert_eq!(project("name: file", environment), "env");
        let flag = |request: &mut Request| {
            environment(request);
            request.project = Some("flag".into());
        };
        assert_eq!(project("name: file", flag), "flag");
    }

    #[test]
    fn project_name_is_interpolated_and_available_as_a_variable() {
        let text = "name: ${N}-x\nservices: {web: {hostname: \"h-${COMPOSE_PROJECT_NAME}\"}}\n";
        let request = Request {
            files: vec![Source { name: "f".into(), text: text.into() }],
            environment: [("N".to_owned(), "shop".to_owned())].into(),
            ..Request::default()
        };
        let stack = read(&request).expect("good").stack;
        let aliases = &stack.services["web"].networks["shop-x_default"].aliases;
        assert!(aliases.contains("h-shop-x"), "{aliases:?}");
    }

    #[test]
    fn invalid_project_name_is_rejected_with_a_suggestion() {
        let flag = project("", |request| request.project = Some("My_App".into()));
        assert_eq!(flag, "error: -p: `My_App` is not a valid project name\n  hint: use `my_app`");
        assert!(project("name: '?'", |_| ()).contains("`?` is not a valid project name"));
        let nothing = project("", |request| request.directory = Some("/".into()));
        assert!(nothing.starts_with("error: the project has no name"), "{nothing}");
    }
}
