//! Runs the terminal sessions that the manual shows, and checks the form of their output.
//!
//! In a `console` block, a line that starts with `$ ` is a command, and the next lines are its
//! output. Each of those must be printed, in any order, because hosts work in parallel. Numbers,
//! addresses and IDs may differ.

use anyhow::{Context, Result, ensure};
use integration::{Finished, eventually};

use crate::docker::TIMEOUT;

/// A script that gives a host's Docker stand-ins for the manual's images. It needs
/// [`integration::Feature::Servers`].
pub(crate) const IMPORT_IMAGES: &str = include_str!("../../src/programs/manual-images.sh");

/// The line that marks omitted output.
const CUT: &str = "[…]";
/// Parts of the commands that change nothing. They are repeated until their output has settled.
const QUERIES: [&str; 10] = [
    " -sI ",
    " ls",
    " ps ",
    " services ",
    " logs ",
    " status",
    " why ",
    " test ",
    " refused",
    " flows ",
];
/// How a line starts in the output of a command that exits with 1.
const FAILURES: [&str; 3] = ["error:", "FAIL", "refused:"];

/// One command of a page.
pub(crate) struct Step {
    /// 2 if the paragraph before the block says "On host 2", and otherwise 1.
    pub(crate) host: usize,
    pub(crate) command: String,
    shown: Vec<String>,
}

impl Step {
    /// Calls `execute` to run the command, checks the result, and returns stdout and stderr.
    pub(crate) fn run(&self, execute: impl Fn() -> Result<Finished>) -> Result<String> {
        if QUERIES.iter().any(|query| self.command.contains(query)) {
            eventually(&self.command, TIMEOUT, || check(&self.shown, &execute()?))
        } else {
            check(&self.shown, &execute()?)
        }
    }
}

fn check(shown_lines: &[String], finished: &Finished) -> Result<String> {
    let output = format!("{}\n{}", finished.stdout, finished.stderr);
    println!("$ {}\n{output}", finished.what);
    let mut expected_code = 0;
    let mut unmatched: Vec<&str> = output.lines().collect();
    for shown in shown_lines {
        let index = unmatched.iter().position(|line| has_same_form(shown, line));
        let missing = || format!("the manual shows {shown:?}, but: {finished}");
        unmatched.remove(index.with_context(missing)?);
        if FAILURES.iter().any(|start| shown.starts_with(start)) {
            expected_code = 1;
        }
    }
    ensure!(finished.code == expected_code, "expected exit code {expected_code}: {finished}");
    Ok(output)
}

/// Passes the page's first command that contains `words` to `execute`, as [`Step::run`] does.
pub(crate) fn run_step(
    page: &str,
    words: &str,
    execute: impl Fn(&str) -> Result<Finished>,
) -> Result<String> {
    let step = steps(page)?.into_iter().find(|step| step.command.contains(words));
    let step = step.with_context(|| format!("the page shows no `{words}` command"))?;
    step.run(|| execute(&step.command))
}

/// Checks a script's result against a block that has only its output.
pub(crate) fn check_output(block: &str, finished: &Finished) -> Result<()> {
    let shown = Vec::from_iter(content_lines(block).map(str::to_owned));
    check(&shown, finished).map(drop)
}

/// The commands of a page. A block after "Save this file as" becomes a command that writes it.
pub(crate) fn steps(page: &str) -> Result<Vec<Step>> {
    let mut steps: Vec<Step> = Vec::new();
    let parts: Vec<&str> = page.split("```").collect();
    for [prose, code] in parts.as_chunks().0 {
        let paragraph = prose.trim_end().rsplit("\n\n").next().unwrap_or_default();
        let paragraph = paragraph.replace('\n', " ");
        let host = if paragraph.contains("On host 2") { 2 } else { 1 };
        let (language, block) = code.split_once('\n').context("an empty block")?;
        if let Some((_, rest)) = paragraph.split_once("Save this file as `") {
            let (name, _) = rest.split_once('`').context("no file name")?;
            let command = format!("cat >{name} <<'END'\n{block}END\n");
            steps.push(Step { host, command, shown: Vec::new() });
        } else if language == "console" {
            for line in content_lines(block) {
                if let Some(command) = line.strip_prefix("$ ") {
                    steps.push(Step { host, command: command.to_owned(), shown: Vec::new() });
                } else {
                    let step = steps.last_mut().context("output without a command")?;
                    step.shown.push(line.to_owned());
                }
            }
        }
    }
    ensure!(!steps.is_empty(), "the page shows no command");
    Ok(steps)
}

fn content_lines(block: &str) -> impl Iterator<Item = &str> {
    block.lines().filter(|line| !line.is_empty() && *line != CUT)
}

/// Compares a table's rows by cell, because an age can have any number of words, and other lines
/// by word.
fn has_same_form(shown: &str, printed: &str) -> bool {
    let is_row = fields(shown, "  ").len() >= 4;
    let separator = if is_row { "  " } else { " " };
    let expected = fields(shown, separator);
    let found = fields(printed, separator);
    let matches = |(field, other): (&str, &str)| {
        if is_row { is_same_cell(field, other) } else { field == other || has_digit(field) }
    };
    expected.len() == found.len() && expected.into_iter().zip(found).all(matches)
}

/// A count of replicas must be equal, and so must the state in `Running 4 seconds ago`.
fn is_same_cell(shown: &str, printed: &str) -> bool {
    let is_short_id = shown.len() == 8 && shown.bytes().all(|byte| byte.is_ascii_lowercase());
    let is_count = shown.split_once('/').is_some_and(|(ready, _)| ready.parse::<u8>().is_ok())
        && shown.ends_with(|last: char| last.is_ascii_digit());
    if is_count || !(has_digit(shown) || is_short_id) {
        return shown == printed;
    }
    shown.split_once(' ').is_none_or(|(state, _)| has_digit(state) || printed.starts_with(state))
}

fn has_digit(text: &str) -> bool {
    text.bytes().any(|byte| byte.is_ascii_digit())
}

fn fields<'a>(line: &'a str, separator: &str) -> Vec<&'a str> {
    line.split(separator).map(str::trim).filter(|field| !field.is_empty()).collect()
}
