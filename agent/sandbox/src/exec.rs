//! The helper process: creates the sandbox, waits until it is attached, and executes the command.

use std::ffi::{CString, OsString};
use std::fs::{File, OpenOptions};
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::sched::CloneFlags;
use overlay::kernel::set_loopback_up;
use rustix::process::{Pid, Signal, getppid, set_parent_process_death_signal};

use super::{
    ENDPOINT_VARIABLE, FAILED, NOT_EXECUTABLE, NOT_FOUND, Names, Report, StartMessage, mounts,
    reaper, signals,
};

/// Arguments of the hidden `overlayd sandbox-exec`.
#[derive(Debug, clap::Args)]
pub struct ExecArgs {
    /// The pid of `overlayd run`
    #[arg(long, required_unless_present = "watchdog")]
    parent: Option<i32>,
    /// The descriptor of the pipe that delivers the endpoint
    #[arg(long, required_unless_present = "watchdog")]
    go: Option<i32>,
    /// The descriptor of the pipe for reports
    #[arg(long, required_unless_present = "watchdog")]
    report: Option<i32>,
    /// Run as the watchdog of the namespace with this descriptor
    #[arg(long, hide = true)]
    watchdog: Vec<i32>,
    #[command(flatten)]
    pub(super) names: Names,
    /// The command
    #[arg(last = true, required_unless_present = "watchdog")]
    pub(super) command: Vec<OsString>,
}

/// Executes the command, or returns an exit code if that fails. With `--watchdog`, runs the
/// watchdog instead. Call it before any thread is started.
pub fn exec(args: &ExecArgs) -> u8 {
    if !args.watchdog.is_empty() {
        return reaper::watchdog(&args.watchdog).map_or(FAILED, |()| 0);
    }
    let Ok(mut pipes) = Pipes::open(args) else {
        // The command was run manually.
        eprintln!("error: `overlayd sandbox-exec` is internal; use `overlayd run`");
        return FAILED;
    };
    let report = match become_command(args, &mut pipes) {
        Ok(never) => match never {},
        Err(ExecError::Abandoned) => return FAILED,
        Err(ExecError::Failed(report)) => report,
    };
    let exit = match report {
        Report::Failed { exit, .. } => exit,
        Report::Ready => FAILED,
    };
    // This fails only if `overlayd run` has exited.
    let _ = pipes.report(&report);
    exit
}

/// Why the helper did not execute the command.
#[derive(Debug)]
enum ExecError {
    /// `overlayd run` has exited or closed its pipe.
    Abandoned,
    /// Something failed.
    Failed(Report),
}

impl From<Report> for ExecError {
    fn from(report: Report) -> Self {
        Self::Failed(report)
    }
}

impl From<mounts::MountError> for ExecError {
    fn from(error: mounts::MountError) -> Self {
        Self::Failed(Report::Failed {
            exit: FAILED,
            what: error.to_string(),
            why: std::error::Error::source(&error).map(ToString::to_string),
            hint: error.hint().map(str::to_owned),
        })
    }
}

fn become_command(args: &ExecArgs, pipes: &mut Pipes) -> Result<!, ExecError> {
    set_parent_process_death_signal(Some(Signal::KILL))
        .map_err(|errno| failed("cannot set the sandbox's parent-death signal", errno))?;
    if getppid().map(Pid::as_raw_pid) != args.parent {
        // The parent exited before the death signal was set.
        return Err(ExecError::Abandoned);
    }
    let (program, arguments) = args.command.split_first().expect("clap requires one");
    let path = find(Path::new(program))?;

    let namespaces = CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWUTS;
    nix::sched::unshare(namespaces)
        .map_err(|errno| failed("cannot create the sandbox's namespaces", errno.desc()))?;
    set_loopback_up().map_err(|error| failed("cannot bring up the loopback device", error))?;
    mounts::prepare(&args.names)?;

    pipes.report(&Report::Ready).map_err(|_| ExecError::Abandoned)?;
    let go = pipes.go().ok_or(ExecError::Abandoned)?;

    let hostname = args.names.hostname.as_ref().unwrap_or(&go.hostname);
    mounts::add_hosts(&args.names, hostname, &go.addresses)?;
    rustix::system::sethostname(hostname.as_bytes())
        .map_err(|errno| failed("cannot set the sandbox's host name", errno))?;
    signals::release().map_err(|errno| failed("cannot unblock signals", errno.desc()))?;
    let endpoint = go.endpoint.map(|id| (ENDPOINT_VARIABLE, id));
    let error = Command::new(&path).arg0(program).args(arguments).envs(endpoint).exec();
    Err(not_executable(Path::new(program), &error).into())
}

/// Executes a command in the current namespaces. Returns only if that fails.
pub(super) fn execute(command: &[OsString]) -> Report {
    let (program, arguments) = command.split_first().expect("clap requires one");
    let become_it = |path| Command::new(path).arg0(program).args(arguments).exec();
    match find(Path::new(program)).map(become_it) {
        Ok(error) => not_executable(Path::new(program), &error),
        Err(report) => report,
    }
}

/// Finds a command as a shell does. A name without a slash is searched for in `PATH`.
pub(super) fn find(program: &Path) -> Result<PathBuf, Report> {
    if program.as_os_str().as_bytes().contains(&b'/') {
        return executable(program).map(|()| program.to_owned()).map_err(|error| {
            if error.kind() == io::ErrorKind::NotFound {
                not_found(program)
            } else {
                not_executable(program, &error)
            }
        });
    }
    let path = std::env::var_os("PATH").unwrap_or_else(|| DEFAULT_PATH.into());
    let mut denied = None;
    for dir in std::env::split_paths(&path) {
        let candidate = dir.join(program);
        match executable(&candidate) {
            Ok(()) => return Ok(candidate),
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => denied = Some(error),
            Err(_) => {}
        }
    }
    Err(denied.map_or_else(|| not_found(program), |error| not_executable(program, &error)))
}

fn executable(path: &Path) -> io::Result<()> {
    let metadata = std::fs::metadata(path)?;
    if metadata.is_dir() {
        return Err(io::Error::from(io::ErrorKind::PermissionDenied));
    }
    Ok(rustix::fs::access(path, rustix::fs::Access::EXEC_OK)?)
}

fn not_found(program: &Path) -> Report {
    Report::Failed {
        exit: NOT_FOUND,
        what: format!("there is no command {}", program.display()),
        why: Some("`overlayd run` runs a program of this host, not a container image".to_owned()),
        hint: Some(
            "check the spelling and PATH; to run an image, use `docker run --network NAME IMAGE`"
                .to_owned(),
        ),
    }
}

fn not_executable(program: &Path, error: &io::Error) -> Report {
    let exit = if error.kind() == io::ErrorKind::NotFound { NOT_FOUND } else { NOT_EXECUTABLE };
    Report::Failed {
        exit,
        what: format!("cannot execute {}", program.display()),
        why: Some(error.to_string()),
        hint: Some("check that the file is executable and that its interpreter exists".to_owned()),
    }
}

fn failed(what: &str, why: impl ToString) -> Report {
    Report::Failed { exit: FAILED, what: what.to_owned(), why: Some(why.to_string()), hint: None }
}

/// The helper's ends of the two pipes. Both close when the command starts.
struct Pipes {
    go: BufReader<File>,
    report: File,
}

impl Pipes {
    /// Reopens the inherited descriptors with close-on-exec set, and closes the originals.
    fn open(args: &ExecArgs) -> io::Result<Self> {
        let (go_fd, report_fd) = args.go.zip(args.report).ok_or(io::ErrorKind::InvalidInput)?;
        let path = |fd: i32| format!("/proc/self/fd/{fd}");
        let go = File::open(path(go_fd))?;
        let report = OpenOptions::new().write(true).open(path(report_fd))?;
        nix::unistd::close(go_fd)?;
        nix::unistd::close(report_fd)?;
        Ok(Self { go: BufReader::new(go), report })
    }

    fn report(&mut self, report: &Report) -> io::Result<()> {
        let mut line = serde_json::to_vec(report)?;
        line.push(b'\n');
        self.report.write_all(&line)
    }

    /// Waits for the endpoint; `None` if there will be none.
    fn go(&mut self) -> Option<StartMessage> {
        let mut line = String::new();
        self.go.read_line(&mut line).ok()?;
        let go: StartMessage = serde_json::from_str(&line).ok()?;
        CString::new(go.hostname.as_bytes()).ok().map(|_| go)
    }
}

/// The directories that a shell searches if `PATH` is unset.
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn exit_of(report: Report) -> u8 {
        match report {
            Report::Failed { exit, .. } => exit,
            Report::Ready => panic!("expected a failure"),
        }
    }

    #[test]
    fn program_lookup_follows_shell_rules() {
        assert!(find(Path::new("sh")).expect("every system has one").is_absolute());
        assert_eq!(find(Path::new("/bin/sh")).expect("by path"), Path::new("/bin/sh"));
        assert_eq!(exit_of(find(Path::new("no-such-command")).expect_err("none")), NOT_FOUND);
        assert_eq!(exit_of(find(Path::new("/no/such")).expect_err("none")), NOT_FOUND);
        assert_eq!(exit_of(find(Path::new("/etc")).expect_err("a directory")), NOT_EXECUTABLE);
    }

    #[test]
    fn missing_program_error_points_to_docker_run() {
        let Err(Report::Failed { why, hint, .. }) = find(Path::new("no-such-image:1")) else {
            panic!("the program was found")
        };
        assert!(why.is_some_and(|why| why.contains("not a container image")));
        assert!(hint.is_some_and(|hint| hint.contains("docker run --network NAME IMAGE")));
    }

    #[test]
    fn a_file_without_the_executable_bit_is_not_executable() {
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        std::fs::set_permissions(file.path(), std::fs::Permissions::from_mode(0o600))
            .expect("ours");
        assert_eq!(exit_of(find(file.path()).expect_err("no x bit")), NOT_EXECUTABLE);
    }
}
