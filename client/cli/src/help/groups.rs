//! Groups the commands in `overlayd --help` by task.
//!
//! clap lists subcommands under a single heading, so the list is written into the help template.
//! Man pages and completions do not use the template.

use clap::Command;

/// The headings of `overlayd --help`, each with its commands, in display order.
pub const COMMAND_GROUPS: &[(&str, &[&str])] = &[
    (
        "Common commands",
        &["stack", "up", "down", "service", "logs", "node", "network", "status", "why"],
    ),
    ("Stacks", &["secret", "config", "volume", "image", "rollout", "apply", "diff", "rm", "swarm"]),
    ("Workloads and policies", &["run", "endpoint", "attach", "detach", "policy"]),
    (
        "Cluster administration",
        &["init", "join", "token", "cluster", "key", "backup", "restore", "wait"],
    ),
    ("Diagnostics", &["doctor", "test", "events", "flows", "top", "ipam", "plan", "verify"]),
    ("Debugging tools", &["dashboard", "exec", "capture", "bugreport"]),
    ("Host setup", &["agent", "install", "uninstall", "teardown", "demo", "completions", "man"]),
];

/// Replaces the command list in the help of `root`. Commands that it lacks are left out.
pub(super) fn apply(root: Command) -> Command {
    let header = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let names = COMMAND_GROUPS.iter().flat_map(|(_, names)| *names);
    let width = names.map(|name| name.len()).max().unwrap_or(0);
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n\n".to_owned();
    for (heading, names) in COMMAND_GROUPS {
        template += &format!("{header}{heading}:{header:#}\n");
        for name in *names {
            let Some(command) = root.find_subcommand(name) else { continue };
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            template += &format!("  {literal}{name:<width$}{literal:#}  {about}\n");
        }
        template.push('\n');
    }
    template += &format!("{header}Options:{header:#}\n{{options}}\n\n");
    template += "Run `overlayd COMMAND --help` for a command's flags and examples.";
    root.help_template(template)
}
