//! The lock that keeps two commands from changing a project on one host at once.
//!
//! The lock consists of two empty directories, which every user can open and `flock`. A command
//! holds `PREFIX.lock` exclusively. Each script that changes something shares `PREFIX.busy`, so the
//! next command waits for the scripts that a killed one left running.

use std::io;

use tokio::io::BufReader;

use super::shell::{Reader, Shell, Writer};

/// Takes the lock with the prefix `$1`, and holds it until the input closes.
///
/// The parent directory is world-writable, so nothing is created below the two directories, and
/// `mkdir` follows no symbolic link. The periodic output makes sshd notice a client that has
/// crashed. BusyBox's `flock` has no timeout.
const HOLD: &str = r#"
umask 022
for directory in "$1.lock" "$1.busy"; do
    error=$(mkdir "$directory" 2>&1)
    if [ -L "$directory" ]; then echo "$directory is a symbolic link" >&2; exit 1; fi
    if [ ! -d "$directory" ]; then echo "$error" >&2; exit 1; fi
done
exec 9<"$1.lock/." 8<"$1.busy/."
take() {
    seconds=$2
    until flock -n "$1"; do
        if [ $((seconds -= 1)) -lt 0 ]; then echo taken; exit; fi
        sleep 1
    done
}
take 9 2; take 8 300; flock -s 8
echo locked
(exec 8<&- 9<&- 2>/dev/null; while sleep 10 >/dev/null && echo; do :; done) &
cat >/dev/null
kill $!"#;

/// The start of a script that changes something. It consumes the lock's prefix from `$1`.
pub(super) const BEGIN_CHANGE: &str = r#"exec 8<"$1.busy/."; flock -s 8; shift; change() {"#;
/// The end of such a script. The output is buffered, because writing to a command that was killed
/// would end the change halfway.
pub(super) const END_CHANGE: &str = r#"}
output=$(change "$@" 2>&1) || { status=$?; printf '%s\n' "$output" >&2; exit $status; }"#;

/// A lock that is held until it is dropped.
pub(super) struct Lock {
    _input: Writer,
    _output: BufReader<Reader>,
}

/// Takes the lock, or returns `None` if another command holds it.
pub(super) async fn take(shell: &Shell, prefix: &str) -> io::Result<Option<Lock>> {
    let mut holder = shell.spawn(&[HOLD], &[prefix]).await?;
    if holder.line().await?.as_deref() == Some("locked") {
        return Ok(Some(Lock { _input: holder.input, _output: holder.output }));
    }
    holder.wait().await.map(|()| None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn lock_has_one_holder_until_it_is_dropped() -> io::Result<()> {
        let (directory, shell) = (tempfile::tempdir()?, Shell::local());
        let prefix = format!("{}/shop", directory.path().display());
        let first = take(&shell, &prefix).await?.expect("the lock is free");
        assert!(take(&shell, &prefix).await?.is_none());
        drop(first);
        while take(&shell, &prefix).await?.is_none() {}
        Ok(())
    }

    #[tokio::test]
    async fn symbolic_link_is_refused() -> io::Result<()> {
        let directory = tempfile::tempdir()?;
        let prefix = format!("{}/shop", directory.path().display());
        std::os::unix::fs::symlink(directory.path(), format!("{prefix}.lock"))?;
        let error = take(&Shell::local(), &prefix).await.err().expect("the link is refused");
        assert!(error.to_string().ends_with("shop.lock is a symbolic link"), "{error}");
        Ok(())
    }
}
