//! Tests `sandbox::run` with real namespaces and no network. This binary also acts as
//! `overlayd run` and its helper.

use std::ffi::OsString;
use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, ExitCode, Stdio};
use std::time::{Duration, Instant};

use api::client::Client;
use clap::Parser;
use libtest_mimic::{Arguments, Trial};
use rustix::process::{Pid, Signal, geteuid, kill_process, kill_process_group};

#[derive(Parser)]
enum Role {
    SandboxExec(sandbox::ExecArgs),
    Run {
        #[arg(last = true)]
        command: Vec<OsString>,
    },
}

fn main() -> ExitCode {
    match Role::try_parse() {
        Ok(Role::SandboxExec(args)) => return sandbox::exec(&args).into(),
        Ok(Role::Run { command }) => return run(&command).into(),
        Err(_) => {}
    }
    macro_rules! tests {
        ($($test:ident),* $(,)?) => { [$((stringify!($test), $test as fn())),*] };
    }
    let tests = tests![
        exit_leaves_no_processes,
        stop_signals_leave_no_processes,
        sigkill_leaves_no_processes,
        leftovers_get_sigterm_first,
        orphans_are_reaped_while_the_command_runs,
        inherited_children_survive,
        orphans_of_inherited_children_survive,
        sysfs_shows_the_sandbox_interfaces_and_keeps_submounts,
        resolver_file_is_whole_and_readable_under_any_umask,
    ];
    let trials = tests.map(|(name, test)| {
        let trial = Trial::test(name, move || {
            assert!(geteuid().is_root(), "needs root");
            test();
            Ok(())
        });
        trial.with_ignored_flag(!geteuid().is_root())
    });
    libtest_mimic::run(&Arguments::from_args(), trials.into()).exit_code()
}

fn run(command: &[OsString]) -> u8 {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    // Without attach requests, no agent is contacted.
    let client = Client::new(Path::new("/nonexistent/ovt-sandbox/api.sock"));
    let names = sandbox::Names::default();
    let running = sandbox::run(&client, Vec::new(), Duration::ZERO, &names, command);
    let outcome = runtime.expect("a runtime").block_on(running).expect("the sandbox starts");
    assert!(outcome.failure.is_none(), "{outcome:?}");
    outcome.exit
}

/// Prints the pids of a background child, a daemon that ignores signals, and a daemon with an empty
/// environment in a new network namespace. Then it waits for stdin to close. The sleeps are
/// bounded, so that a failed test leaks nothing for long.
const LEAKY: &str = r#"
    sleep 300 & echo $!
    setsid -f sh -c 'trap "" TERM HUP INT; echo $$; exec sleep 300'
    setsid -f env -i unshare --net sh -c 'echo $$; exec sleep 300'
    read line; exit 7"#;

fn exit_leaves_no_processes() {
    let (mut run, pids) = start(sandboxed(LEAKY), 3);
    assert_eq!(run.wait().expect("wait succeeds").code(), Some(7));
    assert!(!pids.iter().any(|pid| exists(*pid)), "some of {pids:?} remain");
}

fn stop_signals_leave_no_processes() {
    for signal in [Signal::TERM, Signal::INT, Signal::HUP] {
        let (mut run, pids) = start(sandboxed(LEAKY), 3);
        let _stdin = run.stdin.take();
        kill_process(Pid::from_child(&run), signal).expect("it is running");
        assert_eq!(run.wait().expect("wait succeeds").code(), Some(128 + signal.as_raw()));
        assert!(!pids.iter().any(|pid| exists(*pid)), "some of {pids:?} remain after {signal:?}");
    }
}

/// Prints the pids of two children that have left one of the watchdog's namespaces each, and of a
/// grandchild that has left both.
const UNSHARED: &str = r#"
    stay='echo $$; exec sleep 300'
    unshare --uts sh -c "$stay" &
    unshare --mount sh -c "$stay" &
    (unshare --uts --mount sh -c "$stay" & wait) &
    read line"#;

fn sigkill_leaves_no_processes() {
    let [process, group] = [kill_process, kill_process_group];
    for (script, kill) in [(LEAKY, process), (LEAKY, group), (UNSHARED, process)] {
        let (mut run, pids) = start(sandboxed(script), 3);
        let _stdin = run.stdin.take();
        kill(Pid::from_child(&run), Signal::KILL).expect("it is running");
        run.wait().expect("wait succeeds");
        eventually("all processes exit", || !pids.iter().any(|pid| is_running(*pid)));
    }
}

fn leftovers_get_sigterm_first() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let script =
        r#"setsid -f sh -c 'trap ": > stopped; exit" TERM; sleep 300 & echo $$; wait'; read line"#;
    let mut command = sandboxed(script);
    command.current_dir(&dir);
    start(command, 1).0.wait().expect("wait succeeds");
    assert!(dir.path().join("stopped").exists());
}

fn orphans_are_reaped_while_the_command_runs() {
    let (mut run, pids) = start(sandboxed("setsid -f sh -c 'echo $$; sleep 0.1'; read line"), 1);
    eventually("the orphan is reaped", || !exists(pids[0]));
    run.wait().expect("wait succeeds");
}

fn inherited_children_survive() {
    let mut shell = Command::new("sh");
    shell.args(["-c", r#"sleep 300 & echo $!; exec "$0" run -- true"#]);
    shell.arg(std::env::current_exe().expect("the test binary"));
    let (mut run, pids) = start(shell, 1);
    assert!(run.wait().expect("wait succeeds").success());
    assert!(is_running(pids[0]));
    kill_process(Pid::from_raw(pids[0]).expect("a pid"), Signal::KILL).expect("it is running");
}

fn orphans_of_inherited_children_survive() {
    let mut shell = Command::new("sh");
    let script =
        r#"(sleep 300 & wait) & echo $!; exec "$0" run -- sh -c 'echo $$; exec sleep 300'"#;
    shell.args(["-c", script]).arg(std::env::current_exe().expect("the test binary"));
    let (mut run, pids) = start(shell, 2);
    let kill =
        |pid| kill_process(Pid::from_raw(pid).expect("a pid"), Signal::KILL).expect("it runs");
    let orphan = || {
        let children = fs::read_to_string(format!("/proc/{0}/task/{0}/children", pids[0]));
        children.ok()?.trim().parse().ok()
    };
    eventually("the inherited child has forked", || orphan().is_some());
    let orphan = orphan().expect("it is still there");
    kill(pids[0]);
    eventually("the inherited child has exited", || !is_running(pids[0]));
    kill(pids[1]);
    run.wait().expect("wait succeeds");
    assert!(is_running(orphan));
    kill(orphan);
}

fn sysfs_shows_the_sandbox_interfaces_and_keeps_submounts() {
    // The "host" is a throwaway pair of namespaces with an extra interface and nested mounts below
    // /sys.
    let script = r#"
        ip link add ovt-sys type bridge
        mount -t sysfs sysfs /sys
        mount -t tmpfs tmpfs /sys/fs/cgroup
        mkdir /sys/fs/cgroup/nested
        mount -t tmpfs tmpfs /sys/fs/cgroup/nested
        echo visible > /sys/fs/cgroup/nested/file
        "$0" run -- sh -c 'cat /sys/fs/cgroup/nested/file; ls /sys/class/net'
        test -e /sys/class/net/ovt-sys -a -e /sys/fs/cgroup/nested/file"#;
    let mut host = Command::new("unshare");
    host.args(["--net", "--mount", "sh", "-ec", script]);
    let output = host.arg(std::env::current_exe().expect("the test binary")).output();
    let output = output.expect("unshare is installed");
    assert!(output.status.success(), "{output:?}");
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(stdout.starts_with("visible\n") && stdout.contains("\nlo\n"), "{stdout}");
    assert!(!stdout.contains("ovt-sys"), "{stdout}");
}

fn resolver_file_is_whole_and_readable_under_any_umask() {
    let script = r#"
        { yes '# comment' | head -n 100000; echo search last.example; } > "$1"
        mount --bind "$1" /etc/resolv.conf
        umask 077
        "$0" run -- sh -c 'stat -L -c %a /etc/resolv.conf; grep search /etc/resolv.conf'"#;
    let file = tempfile::Builder::new().prefix("ovt-").tempfile().expect("a file");
    let mut host = Command::new("unshare");
    host.args(["--mount", "sh", "-ec", script]);
    host.arg(std::env::current_exe().expect("the test binary")).arg(file.path());
    let output = host.output().expect("unshare is installed");
    assert_eq!(String::from_utf8_lossy(&output.stdout), "644\nsearch last.example\n", "{output:?}");
}

fn sandboxed(script: &str) -> Command {
    let mut command = Command::new(std::env::current_exe().expect("the test binary"));
    command.args(["run", "--", "sh", "-c", script]);
    command
}

/// Starts the command in its own process group and reads `count` pids from its output.
fn start(mut command: Command, count: usize) -> (Child, Vec<i32>) {
    command.process_group(0).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.spawn().expect("the command starts");
    let lines = BufReader::new(child.stdout.take().expect("stdout is piped")).lines().take(count);
    let pids: Vec<_> = lines.map(|line| line.expect("a line").parse().expect("a pid")).collect();
    assert_eq!(pids.len(), count);
    (child, pids)
}

fn exists(pid: i32) -> bool {
    Path::new(&format!("/proc/{pid}")).exists()
}

fn is_running(pid: i32) -> bool {
    fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z "))
}

fn eventually(what: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}
