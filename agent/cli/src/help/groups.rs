//! Groups the commands in `overlayd --help` by task.
//!
//! clap lists subcommands under a single heading, so the list is written into the help template.
//! Man pages and completions do not use the template.

use clap::Command;

/// The headings of `overlayd --help`, each with its commands, in display order.
pub const COMMAND_GROUPS: &[(&str, &[&str])] = &[
    ("Common commands", &["init", "join", "status", "network", "up", "service", "run", "demo"]),
    ("Stacks", &["stack", "logs", "down", "image", "rollout", "apply", "diff", "rm"]),
    ("Workloads and policies", &["endpoint", "attach", "detach", "policy"]),
    ("Cluster administration", &["node", "token", "cluster", "key", "backup", "restore", "wait"]),
    ("Diagnostics", &["why", "doctor", "test", "events", "flows", "top", "ipam", "plan", "verify"]),
    ("Debugging tools", &["dashboard", "exec", "capture", "bugreport"]),
    ("Host setup", &["agent", "install", "uninstall", "teardown", "completions", "man"]),
];

/// Replaces the command list in the help of `root`.
pub(super) fn apply(root: Command) -> Command {
    let (header, literal) = (root.get_styles().get_header(), root.get_styles().get_literal());
    let names = COMMAND_GROUPS.iter().flat_map(|(_, names)| *names);
    let width = names.map(|name| name.len()).max().unwrap_or(0);
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n\n".to_owned();
    for (heading, names) in COMMAND_GROUPS {
        template += &format!("{header}{heading}:{header:#}\n");
        for name in *names {
            let about = root.find_subcommand(name).and_then(Command::get_about);
            let about = about.map(ToString::to_string).unwrap_or_default();
            template += &format!("  {literal}{name:<width$}{literal:#}  {about}\n");
        }
        template.push('\n');
    }
    template += &format!("{header}Options:{header:#}\n{{options}}\n\n");
    template += "Run `overlayd COMMAND --help` for a command's flags and examples.";
    root.help_template(template)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::Cli;

    #[test]
    fn every_visible_command_is_in_exactly_one_group() {
        let root = Cli::command();
        let visible = root.get_subcommands().filter(|command| !command.is_hide_set());
        let mut visible: Vec<_> = visible.map(Command::get_name).collect();
        let mut grouped: Vec<_> =
            COMMAND_GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible, "update COMMAND_GROUPS");
    }

    #[test]
    fn the_list_fits_the_help_width() {
        // clap does not wrap the text of a template.
        for line in apply(Cli::command()).render_help().to_string().lines() {
            assert!(line.chars().count() <= 100, "shorten this summary: {line}");
        }
    }
}
