//! Finds `overlayd` command lines in shell text, and checks that their commands and flags exist.
//!
//! Values and required arguments are not checked, because the manual often names a command without
//! them.

use clap::Command;

/// The errors in all `overlayd` commands of one line of shell.
pub(crate) fn shell_line(root: &Command, line: &str) -> Vec<String> {
    let line =
        line.split(" # ").next().unwrap_or_default().replace("$(", " ; ").replace(')', " ; ");
    let line = line.replace("; ", " ; ");
    let words: Vec<_> = line.split_whitespace().collect();
    let is_program = |word: &str| {
        let is_path = word.starts_with("./") || word.contains("bin/");
        word == "overlayd" || is_path && word.ends_with("/overlayd")
    };
    let in_command_position = |at: usize| {
        let mut before = words[..at].iter().rev().skip_while(|word| is_assignment(word));
        before.next().is_none_or(|word| SEPARATORS.contains(word) || PREFIXES.contains(word))
    };
    let starts = (0..words.len()).filter(|&at| is_program(words[at]) && in_command_position(at));
    starts
        .filter_map(|at| {
            let rest = words[at + 1..].iter().copied();
            let own = rest.take_while(|word| !SEPARATORS.contains(word) && !word.contains('>'));
            arguments(root, own, false).err()
        })
        .collect()
}

/// Checks the words after `overlayd`. With `prose`, a sentence may continue after the command.
pub(crate) fn arguments<'a>(
    root: &Command,
    mut words: impl Iterator<Item = &'a str>,
    prose: bool,
) -> Result<(), String> {
    let mut command = root;
    let mut positionals = 0;
    while let Some(word) = words.next() {
        let path = command.get_bin_name().unwrap_or("overlayd");
        let word = word.trim_start_matches('[').trim_end_matches(']');
        if word == "--" || word.contains('{') && word.starts_with('-') && !word.contains('=') {
            break;
        } else if word.starts_with('-') && word != "-" {
            let name = word.split('=').next().unwrap_or(word);
            let flag = command.get_arguments().find(|arg| match name.strip_prefix("--") {
                Some(long) => {
                    arg.get_long() == Some(long)
                        || arg.get_all_aliases().is_some_and(|aliases| aliases.contains(&long))
                }
                None => arg.get_short() == name.chars().nth(1),
            });
            let flag = flag.ok_or_else(|| format!("`{path}` has no flag `{name}`"))?;
            let takes_value = flag.get_action().takes_values() && !flag.is_require_equals_set();
            if takes_value && name == word {
                words.next();
            }
        } else if command.has_subcommands() {
            match command.find_subcommand(word) {
                Some(sub) => command = sub,
                None if is_placeholder(word) => break,
                None if prose && !command.is_subcommand_required_set() => break,
                None => return Err(format!("`{path}` has no command `{word}`")),
            }
        } else {
            let last = command.get_positionals().last();
            if last.is_some_and(|arg| arg.is_trailing_var_arg_set()) {
                break;
            }
            positionals += 1;
            let is_list =
                last.is_some_and(|arg| matches!(arg.get_action(), clap::ArgAction::Append));
            if positionals > command.get_positionals().count() && !is_list {
                if prose || is_placeholder(word) {
                    break;
                }
                return Err(format!("`{path}` takes no argument `{word}`"));
            }
        }
    }
    Ok(())
}

/// Such as `COMMAND`, `<NODE>`, `{name}` or `...`.
fn is_placeholder(word: &str) -> bool {
    !word.starts_with(|c: char| c.is_ascii_lowercase())
}

fn is_assignment(word: &str) -> bool {
    word.starts_with(|c: char| c.is_ascii_uppercase()) && word.contains('=')
}

const SEPARATORS: [&str; 6] = [";", "&&", "||", "|", "&", "<"];
/// Words after which a program name follows.
const PREFIXES: [&str; 5] = ["$", "sudo", "--", "try:", "do"];

#[test]
fn unknown_commands_and_flags_are_found() {
    let root = crate::overlayd();
    for (line, error) in [
        ("overlayd nod ls", "`overlayd` has no command `nod`"),
        ("sudo overlayd node show", "`overlayd node` has no command `show`"),
        ("true && A=1 overlayd init --nme x", "`overlayd init` has no flag `--nme`"),
        ("T=$(overlayd token create -z)", "`overlayd token create` has no flag `-z`"),
        (
            "overlayd demo exec 1 -- overlayd status now",
            "`overlayd status` takes no argument `now`",
        ),
        ("overlayd swarm init", "`overlayd swarm` has no command `init`"),
    ] {
        assert_eq!(shell_line(&root, line), [error]);
    }
    for line in [
        "overlayd run --network app curl -s web",
        "overlayd --socket /x node ls -q | sort -u # overlayd is fast",
        "overlayd node COMMAND",
        "systemctl restart overlayd overlayd-keeper",
    ] {
        assert_eq!(shell_line(&root, line), [""; 0], "{line}");
    }
}
