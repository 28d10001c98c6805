//! The lines and the combined errors that the commands print.

use api::error::{Failure, harmless};

use crate::concurrent::join_all;
use crate::model::Container;

/// Where a line belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stream {
    /// The plan, the result, or the requested logs.
    Answer,
    /// Notices and warnings.
    Explanation,
    /// What happens to a single container.
    Progress,
}

/// Receives each line, escaped and with its newline. It cannot fail, because a closed terminal must
/// not interrupt an update.
#[derive(Clone, Copy)]
pub struct Output<'a>(pub &'a dyn Fn(Stream, &str));

impl Output<'_> {
    pub(crate) fn answer(self, line: &str) {
        self.write(Stream::Answer, line);
    }

    pub(crate) fn explain(self, line: &str) {
        self.write(Stream::Explanation, line);
    }

    pub(crate) fn notice(self, text: &str) {
        self.explain(&format!("notice: {text}"));
    }

    pub(crate) fn warn(self, failure: &Failure) {
        format!("warning: {failure}").lines().for_each(|line| self.explain(line));
        if let Some(hint) = &failure.hint {
            self.explain(&format!("  hint: {hint}"));
        }
    }

    pub(crate) fn progress(self, event: &str, container: &Container) {
        let Container { service, node, .. } = container;
        let name = container.replica();
        self.write(Stream::Progress, &format!("{service} on {node}: {event} {name}"));
    }

    fn write(self, stream: Stream, line: &str) {
        (self.0)(stream, &format!("{}\n", harmless(line, &['\t'])));
    }
}

/// Runs all tasks concurrently to their end, and reports every failure.
pub(crate) async fn all<T>(
    tasks: impl IntoIterator<Item = impl Future<Output = Result<T, Failure>>>,
) -> Result<Vec<T>, Failure> {
    combine_results(join_all(tasks).await)
}

fn combine_results<T>(results: Vec<Result<T, Failure>>) -> Result<Vec<T>, Failure> {
    let mut values = Vec::new();
    let mut failures = Vec::new();
    for result in results {
        match result {
            Ok(value) => values.push(value),
            Err(failure) => failures.push(failure),
        }
    }
    combine(failures).map(|()| values)
}

/// Fails with all of the failures, if there are any.
pub(crate) fn combine(failures: Vec<Failure>) -> Result<(), Failure> {
    let count = failures.len();
    match Failure::several(failures) {
        None => Ok(()),
        Some(only) if count == 1 => Err(only),
        Some(several) => Err(Failure { message: format!("{count} steps failed"), ..several }),
    }
}

/// Makes `cause` the reason of a new message. Its own hint is preferred to `hint`.
pub(crate) fn wrap(message: String, cause: Failure, hint: &str) -> Failure {
    let mut failure = caused(message, cause);
    failure.hint.get_or_insert_with(|| hint.to_owned());
    failure
}

/// A failure with `message`, whose first cause is the message of `cause`.
pub(crate) fn caused(message: String, mut cause: Failure) -> Failure {
    let inner = std::mem::replace(&mut cause.message, message);
    cause.causes.insert(0, inner);
    cause
}

/// Quotes an argument of an advised command for the shell, if it needs that.
pub(crate) fn quote(word: &str) -> String {
    if word.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-:/,".contains(&byte)) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}
