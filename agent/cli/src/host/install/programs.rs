//! Runs the system programs that the installer needs.

use std::process::Command;

use anyhow::Context;
use api::error::Failure;

/// Runs a command and returns its stdout. The error includes its stderr.
pub(super) fn run(command: &mut Command) -> anyhow::Result<Vec<u8>> {
    let name = command.get_program().to_string_lossy().into_owned();
    let output = command.output().with_context(|| format!("cannot run {name}"))?;
    if !output.status.success() {
        let mut failure = Failure::new(format!("{name} failed ({})", output.status));
        failure.causes.extend(String::from_utf8_lossy(&output.stderr).lines().map(str::to_owned));
        return Err(failure.into());
    }
    Ok(output.stdout)
}

/// Fails unless the program is in `PATH`.
pub(super) fn require(program: &str, package: &str) -> Result<(), Failure> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    if std::env::split_paths(&path).any(|dir| dir.join(program).is_file()) {
        return Ok(());
    }
    Err(Failure::new(format!("overlayd needs the program {program}, which is not in PATH"))
        .hint(format!("install {package}")))
}
