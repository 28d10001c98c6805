//! Generates `docs/reference/cli.md` from the definition of the command line.

use std::{env, fs};

use clap::builder::StyledStr;
use clap::{Arg, ArgAction, Command};

const WRITE: &str = "OVERLAYD_DOCS=write cargo test --workspace --test docs";

#[test]
fn cli_reference_is_up_to_date() {
    let (path, page) = (crate::root().join("docs/reference/cli.md"), page(&crate::overlayd()));
    if env::var("OVERLAYD_DOCS").is_ok_and(|mode| mode == "write") {
        fs::write(&path, &page).expect("a writable page");
    }
    let is_current = fs::read_to_string(&path).is_ok_and(|text| text == page);
    assert!(is_current, "docs/reference/cli.md is stale. Regenerate it with: {WRITE}");
}

fn page(root: &Command) -> String {
    let mut page = format!(
        "# CLI reference\n\n<!-- Generated from the help text. To update: {WRITE} -->\n\n{INTRODUCTION}\n"
    );
    page += &table(root.get_arguments().filter(|arg| arg.is_global_set()));
    page += "\n| Task | Commands |\n|---|---|\n";
    for (heading, names) in client::help::COMMAND_GROUPS {
        let link = |name: &&str| format!("[`{name}`](#overlayd-{name})");
        let links: Vec<_> = names.iter().map(link).collect();
        page += &format!("| {heading} | {} |\n", links.join(", "));
    }
    for name in client::help::COMMAND_GROUPS.iter().flat_map(|(_, names)| *names) {
        section(root.find_subcommand(name).expect("a grouped command exists"), "##", &mut page);
    }
    page
}

fn section(command: &Command, level: &str, page: &mut String) {
    let name = command.get_bin_name().expect("the command is built");
    *page += &format!("\n{level} {name}\n");
    for paragraph in text(command.get_long_about().or(command.get_about())).split("\n\n") {
        *page += &format!("\n{}.\n", paragraph.trim_end_matches('.'));
    }
    if !command.has_subcommands() {
        let usage = command.clone().render_usage().to_string();
        *page += &format!("\nUsage: `{}`\n", usage.trim_start_matches("Usage: "));
        let is_own =
            |arg: &&Arg| !arg.is_global_set() && !arg.is_hide_set() && arg.get_id() != "help";
        let mut arguments: Vec<_> = command.get_arguments().filter(is_own).collect();
        arguments.sort_by_key(|arg| !arg.is_positional());
        if !arguments.is_empty() {
            *page += &format!("\n{}", table(arguments.into_iter()));
        }
        let examples = text(command.get_after_help());
        let lines: Vec<_> = examples.lines().skip(1).map(str::trim).collect();
        *page += &format!("\n```sh\n{}\n```\n", lines.join("\n"));
    }
    for sub in command.get_subcommands().filter(|sub| !sub.is_hide_set()) {
        section(sub, "###", page);
    }
}

fn table<'a>(arguments: impl Iterator<Item = &'a Arg>) -> String {
    let row = |arg: &Arg| {
        let short = arg.get_short().map(|short| format!("-{short}, ")).unwrap_or_default();
        let cells = [format!("`{short}{arg}`"), description(arg)];
        format!("| {} |\n", cells.map(|cell| cell.replace('|', "\\|")).join(" | "))
    };
    format!("| Argument | Description |\n|---|---|\n{}", arguments.map(row).collect::<String>())
}

fn description(arg: &Arg) -> String {
    let mut text = text(arg.get_long_help().or(arg.get_help())).replace("\n\n", ". ");
    if arg.get_action().takes_values() {
        let values: Vec<_> =
            arg.get_possible_values().iter().map(|value| value.get_name().to_owned()).collect();
        if !values.is_empty() && !arg.is_hide_possible_values_set() {
            text += &format!(" [values: {}]", values.join(", "));
        }
        for default in arg.get_default_values() {
            text += &format!(" [default: {}]", default.display());
        }
    }
    if let Some(variable) = arg.get_env() {
        text += &format!(" [env: {}]", variable.display());
    }
    let is_repeatable = matches!(arg.get_action(), ArgAction::Append) && !arg.is_positional();
    if is_repeatable && !text.contains("repeatable") {
        text += " [repeatable]";
    }
    text
}

fn text(styled: Option<&StyledStr>) -> String {
    styled.map(ToString::to_string).unwrap_or_default()
}

const INTRODUCTION: &str = "\
`overlayd COMMAND --help` and the man pages have the same text as this page.

- Results go to stdout. Progress, warnings and errors go to stderr.
- The exit code is 0 for success, 1 for a failure and 2 for a usage error. `diff` exits 1 if there are
  changes and 2 on any error. `run` and `demo exec` return the program's exit code.
- A `DURATION` is one or more numbers with units, such as `500ms`, `90s`, `1h30m` or `7d`. All flags
  except `run --drain` round up to whole seconds.

Every command accepts `--help` and these flags:
";
