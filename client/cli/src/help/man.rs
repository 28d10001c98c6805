//! `overlayd man`: man pages, generated from the same definitions as `--help`.

use std::fs;
use std::path::PathBuf;

use anyhow::Context;
use api::error::Failure;
use clap::Command;
use clap_mangen::Man;

use crate::terminal::output::Io;

/// Arguments of `overlayd man`.
#[derive(Debug, clap::Args)]
pub struct ManArgs {
    /// Command to print the page for, such as `network create` [default: the main page]
    #[arg(value_name = "COMMAND")]
    command: Vec<String>,
    /// Write all pages to this directory instead
    #[arg(long, value_name = "DIR", conflicts_with = "command")]
    dir: Option<PathBuf>,
}

pub(crate) fn man(mut all: Command, args: &ManArgs, io: &mut Io<'_>) -> anyhow::Result<u8> {
    if let Some(dir) = &args.dir {
        fs::create_dir_all(dir)
            .and_then(|()| clap_mangen::generate_to(all, dir))
            .with_context(|| format!("cannot write manual pages into {}", dir.display()))?;
        return Ok(0);
    }
    all.build();
    let mut page = Vec::new();
    Man::new(find(&all, &args.command)?.clone()).render(&mut page)?;
    io.out.write_all(&page)?;
    Ok(0)
}

/// Finds the subcommand that `words` name.
fn find<'a>(all: &'a Command, words: &[String]) -> Result<&'a Command, Failure> {
    words.iter().try_fold(all, |command, word| {
        command.find_subcommand(word).ok_or_else(|| {
            let name = command.get_bin_name().unwrap_or("overlayd");
            Failure::new(format!("`{name}` has no command `{word}`")).hint(format!("{name} --help"))
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_list_the_commands_and_examples() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let args = ManArgs { command: Vec::new(), dir: Some(dir.path().into()) };
        man(crate::command(), &args, &mut Io { out: &mut Vec::new(), err: &mut Vec::new() })
            .expect("a writable directory");
        let page = |name: &str| fs::read_to_string(dir.path().join(name)).expect(name);
        assert!(page("overlayd.1").contains(r"overlayd\-network(1)"));
        let create = page("overlayd-network-create.1");
        assert!(
            create.contains("overlayd network create app") && !create.contains('\x1b'),
            "{create}"
        );
    }

    #[test]
    fn a_page_is_found_by_its_command_path() {
        let mut all = crate::command();
        all.build();
        let words = |text: &str| text.split(' ').map(str::to_owned).collect::<Vec<_>>();
        let found = find(&all, &words("network create")).expect("the command exists");
        assert_eq!(found.get_display_name(), Some("overlayd-network-create"));
        let error = find(&all, &words("network make")).expect_err("no such command");
        assert_eq!(error.to_string(), "`overlayd network` has no command `make`");
    }
}
