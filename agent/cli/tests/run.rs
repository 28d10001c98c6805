//! Tests `overlayd run` with the real binary and a mock agent that records requests. Needs root.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use api::error::Failure;
use api::types::{AttachRequest, Endpoint};
use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::{delete, get, post};
use libtest_mimic::{Arguments, Trial};
use rustix::process::{Pid, Signal, kill_process};

fn main() -> std::process::ExitCode {
    let arguments = Arguments::from_args();
    let root = rustix::process::geteuid().is_root();
    let tests: [(&str, fn()); 16] = [
        ("an_unknown_service_is_a_warning", an_unknown_service_is_a_warning),
        ("the_exit_code_is_the_commands", the_exit_code_is_the_commands),
        (
            "death_by_signal_exits_with_128_plus_the_signal",
            death_by_signal_exits_with_128_plus_the_signal,
        ),
        (
            "a_sandbox_has_its_own_hostname_and_resolver",
            a_sandbox_has_its_own_hostname_and_resolver,
        ),
        ("the_sandbox_is_there_before_the_command", the_sandbox_is_there_before_the_command),
        ("a_command_that_does_not_exist_attaches_nothing", a_missing_command_attaches_nothing),
        ("a_refusal_names_its_reason_and_leaves_nothing", a_refusal_leaves_nothing),
        ("networks_none_and_host_work_as_in_docker", networks_none_and_host),
        ("input_and_output_are_the_commands", input_and_output_are_the_commands),
        ("signals_are_passed_on", signals_are_passed_on),
        ("a_signal_at_the_first_moment_is_the_commands", a_signal_at_the_first_moment),
        ("a_terminal_is_shared", a_terminal_is_shared),
        ("the_command_dies_with_a_killed_cli", the_command_dies_with_a_killed_cli),
        ("command_and_checks_inherit_the_callers_context", inherits_the_callers_context),
        (
            "a_check_leaves_no_processes_and_its_output_is_bounded",
            a_check_leaves_no_processes_and_its_output_is_bounded,
        ),
        ("a_command_that_confines_itself_is_not_checked", a_confined_command_is_not_checked),
    ];
    let trials = tests.map(|(name, test)| {
        let name = if root { name.to_owned() } else { format!("{name} (ignored: needs root)") };
        Trial::test(name, move || {
            test();
            Ok(())
        })
        .with_ignored_flag(!root)
    });
    libtest_mimic::run(&arguments, trials.into()).exit_code()
}

fn an_unknown_service_is_a_warning() {
    let agent = Agent::start();
    let output = agent.cli("app").args(["--service", "wbe", "--", "echo", "started"]).output();
    let output = output.expect("the binary starts");
    assert_eq!((output.status.code(), text(&output.stdout)), (Some(0), "started\n".into()));
    assert!(text(&output.stderr).starts_with("warning: no service is named wbe"), "{output:?}");
}

fn the_exit_code_is_the_commands() {
    let agent = Agent::start();
    assert_eq!(agent.run(&["sh", "-c", "exit 7"]).status.code(), Some(7));
    assert_eq!(agent.run(&["true"]).status.code(), Some(0));
    assert_eq!(agent.requests().detached, ["endpoint-1", "endpoint-2"]);
}

fn death_by_signal_exits_with_128_plus_the_signal() {
    let agent = Agent::start();
    assert_eq!(agent.run(&["sh", "-c", "kill -KILL $$"]).status.code(), Some(137));
}

fn a_sandbox_has_its_own_hostname_and_resolver() {
    let agent = Agent::start();
    let host = std::fs::read_to_string("/etc/resolv.conf").expect("this host has one");
    let output = agent.run(&[
        "sh",
        "-c",
        "uname -n; cat /etc/resolv.conf; echo $OVERLAYD_ENDPOINT; tail -n +3 /proc/net/dev | cut -d: -f1",
    ]);
    let said = text(&output.stdout);
    assert!(said.starts_with("web\nnameserver 127.0.0.11\n"), "{said}");
    assert!(said.contains("options ndots:0") && said.ends_with("\nendpoint-1\n    lo\n"), "{said}");
    assert_eq!(std::fs::read_to_string("/etc/resolv.conf").expect("it still has"), host);
    let mounts = std::fs::read_to_string("/proc/self/mounts").expect("proc");
    assert!(!mounts.contains("/etc/resolv.conf tmpfs"), "a mount of the sandbox is on the host");
}

fn the_sandbox_is_there_before_the_command() {
    let agent = Agent::start();
    agent.run(&["true"]);
    let requests = agent.requests();
    let [attached] = &requests.attached[..] else { panic!("{requests:?}") };
    let host = std::fs::read_link("/proc/self/ns/net").expect("proc");
    assert_ne!(attached.namespace, host);
    assert!(attached.command_line.starts_with("/proc/self/exe\0sandbox-exec\0"));
    assert_eq!(attached.request.network, "app");
    assert_eq!(attached.request.name.as_deref(), Some("web"));
}

fn a_missing_command_attaches_nothing() {
    let agent = Agent::start();
    let output = agent.run(&["no-such-command"]);
    assert_eq!(output.status.code(), Some(127));
    assert!(text(&output.stderr).starts_with("error: there is no command no-such-command\n"));

    let output = agent.run(&["/etc/passwd"]);
    assert_eq!(output.status.code(), Some(126));
    assert!(agent.requests().attached.is_empty());

    // A missing interpreter is detected only by exec, after the attach, so the endpoint is detached
    // again.
    let dir = tempfile::tempdir().expect("a temporary directory");
    let script = dir.path().join("script");
    std::fs::write(&script, "#!/no/such/interpreter\n").expect("writable");
    assert!(Command::new("chmod").arg("+x").arg(&script).status().expect("chmod").success());
    let output = agent.run(&[script.to_str().expect("a plain path")]);
    assert_eq!(output.status.code(), Some(127));
    assert_eq!(agent.requests().detached, ["endpoint-1"]);
}

fn a_refusal_leaves_nothing() {
    let agent = Agent::start();
    let output = agent.cli("no-such-network").args(["--", "sleep", "1000"]).output();
    let output = output.expect("the binary starts");
    assert_eq!(output.status.code(), Some(125));
    assert_eq!(
        text(&output.stderr),
        "error: there is no network no-such-network\n  try: overlayd network ls\n"
    );
    let pid = agent.requests().refused.expect("the request had a pid");
    assert!(!std::path::Path::new(&format!("/proc/{pid}")).exists(), "the helper lives on");
}

fn networks_none_and_host() {
    let agent = Agent::start();
    let on = |network, options: &[&str], command: &[&str]| {
        let mut cli = Command::new(env!("CARGO_BIN_EXE_overlayd"));
        cli.arg("run").arg(format!("--socket={}", agent.socket.display()));
        cli.args(["--network", network]).args(options).arg("--").args(command);
        cli.output().expect("the binary starts")
    };
    let script = "ip -br addr | cut -c1-50; uname -n; echo [$OVERLAYD_ENDPOINT]; exit 3";
    let alone = on("none", &["--hostname", "alone"], &["sh", "-c", script]);
    let said = text(&alone.stdout);
    assert!(said.starts_with("lo ") && said.contains("127.0.0.1/8"), "{said}");
    assert!(said.ends_with("\nalone\n[]\n") && said.lines().count() == 3, "{said}");
    let same = on("host", &[], &["readlink", "/proc/self/ns/net"]);
    let host = std::fs::read_link("/proc/self/ns/net").expect("proc");
    assert_eq!(text(&same.stdout).trim_end(), host.to_str().expect("ASCII"));
    assert_eq!((alone.status.code(), same.status.code()), (Some(3), Some(0)));
    for network in ["none", "host"] {
        assert_eq!(on(network, &[], &["no-such-command"]).status.code(), Some(127));
        for option in [["--publish", "80"], ["--network", "app"], ["--dns", "192.0.2.1"]] {
            let refused = on(network, &option, &["true"]);
            assert_eq!(refused.status.code(), Some(125), "{option:?}");
            assert!(
                text(&refused.stderr).contains(&format!("--network {network} cannot be combined"))
            );
        }
    }
    assert!(agent.requests().attached.is_empty());
}

fn input_and_output_are_the_commands() {
    let agent = Agent::start();
    let mut cli = agent.start_command(&["sh", "-c", "cat; echo bad >&2"]);
    let mut input = cli.stdin.take().expect("piped");
    input.write_all(b"through\n").expect("it reads");
    drop(input);
    let output = cli.wait_with_output().expect("it ends");
    assert_eq!((text(&output.stdout), text(&output.stderr)), ("through\n".into(), "bad\n".into()));
}

fn signals_are_passed_on() {
    let agent = Agent::start();
    let script = format!("trap 'exit 9' TERM; echo ready; {}", agent.busy_loop());
    let mut cli = agent.start_command(&["sh", "-c", &script]);
    let mut ready = String::new();
    BufReader::new(cli.stdout.take().expect("piped")).read_line(&mut ready).expect("a line");
    kill_process(Pid::from_child(&cli), Signal::TERM).expect("it runs");
    assert_eq!(eventually(|| cli.try_wait().expect("ours")).code(), Some(9));
}

fn a_signal_at_the_first_moment() {
    let agent = Agent::start();
    // `overlayd run` may see the signal and the command's start together. It must still forward the
    // signal.
    let script = format!("trap 'exit 9' TERM; kill -TERM $PPID; {}", agent.busy_loop());
    for round in 0..20 {
        let mut cli = agent.start_command(&["sh", "-c", &script]);
        assert_eq!(eventually(|| cli.try_wait().expect("ours")).code(), Some(9), "round {round}");
    }
}

fn a_terminal_is_shared() {
    let agent = Agent::start();
    // `script` provides a terminal, on which byte 3 is Ctrl-C. Without `exec`, the signal would
    // also kill the outer shell.
    let line = format!(
        "exec {} run --socket={} --network app -- sh -c 'trap \"exit 3\" INT; tty; echo ready; {}'",
        env!("CARGO_BIN_EXE_overlayd"),
        agent.socket.display(),
        agent.busy_loop()
    );
    let mut script = Command::new("script")
        .args(["--quiet", "--return", "--command", &line, "/dev/null"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("util-linux is there");
    let mut output = BufReader::new(script.stdout.take().expect("piped"));
    let mut said = String::new();
    while !said.contains("ready") && output.read_line(&mut said).expect("text") > 0 {}
    assert!(said.starts_with("/dev/pts/"), "{said}");
    let mut input = script.stdin.take().expect("piped");
    input.write_all(b"\x03").expect("it reads");
    assert_eq!(eventually(|| script.try_wait().expect("ours")).code(), Some(3));
}

fn the_command_dies_with_a_killed_cli() {
    let agent = Agent::start();
    let mut cli = agent.start_command(&["sh", "-c", "echo $$; exec sleep 1000"]);
    let mut line = String::new();
    BufReader::new(cli.stdout.take().expect("piped")).read_line(&mut line).expect("a line");
    let command: u32 = line.trim().parse().expect("a pid");
    cli.kill().expect("ours");
    cli.wait().expect("ours");

    eventually(|| (!running(command)).then_some(()));
}

fn inherits_the_callers_context() {
    let agent = Agent::start();
    let file = |name: &str| agent.socket.with_file_name(name);
    // Dumps privileges, signal state, OOM score, limits, cgroup, priority, open files and
    // environment. SigQ is omitted, because it counts all of the user's processes.
    let dump_context = |name: &str| {
        format!(
            "{{ grep -E '^(Sig[^Q]|Cap|Groups|Uid|NoNew|Seccomp)' /proc/self/status
                cat /proc/self/oom_score_adj /proc/self/limits /proc/self/cgroup
                nice; umask; pwd; ls /proc/self/fd
                env | grep -v -e ^_= -e ^OVERLAYD_ENDPOINT= | sort; }} > {0}.new; mv {0}.new {0}",
            file(name).display()
        )
    };
    let caller = |command: &Command| {
        let set =
            "echo 321 > /proc/self/oom_score_adj; umask 027; ulimit -n 999; exec nice -n 3 \"$@\"";
        let mut caller = Command::new("sh");
        caller.args(["-c", set, "sh"]).arg(command.get_program()).args(command.get_args());
        caller.current_dir("/usr").stdin(Stdio::null()).spawn().expect("a shell")
    };
    let mut plain = Command::new("sh");
    plain.args(["-c", &dump_context("plain")]);
    assert!(caller(&plain).wait().expect("ours").success());
    let mut run = agent.cli("app");
    run.args(["--", "sh", "-c", &format!("{}; exec sleep 1000", dump_context("run"))]);
    let mut run = caller(&run);
    let seen = |name: &str| eventually(|| std::fs::read_to_string(file(name)).ok());
    assert_eq!(seen("run"), seen("plain"));
    agent.check(&dump_context("check")).expect("it runs");
    assert_eq!(seen("check"), seen("plain"));
    run.kill().expect("ours");
    run.wait().expect("ours");
}

fn a_check_leaves_no_processes_and_its_output_is_bounded() {
    let agent = Agent::start();
    let mut cli = agent.start_command(&["sleep", "1000"]);
    let ends = |pid: &str| {
        let pid = pid.trim().parse().expect("a pid");
        eventually(|| (!running(pid)).then_some(()));
    };
    // A check has the command's hostname and environment, and its leftover processes are killed.
    let leaving =
        "test $(hostname)-$OVERLAYD_ENDPOINT = web-endpoint-1 || exit; sleep 1000 & echo $!";
    let (status, output) = agent.check(leaving).expect("it runs");
    assert_eq!(status, Some(0), "{output}");
    ends(&output);
    let (status, output) =
        agent.check("head -c 99999 /dev/zero | tr '\\0' x; exit 4").expect("it runs");
    assert!(status == Some(4) && (200..1000).contains(&output.len()), "{}", output.len());
    // A check is killed when its caller disconnects.
    let file = agent.socket.with_file_name("pid");
    let waiting = agent.ask(&format!("echo $$ > {}; sleep 1000; true", file.display()));
    let read = || std::fs::read_to_string(&file).ok().filter(|pid| pid.ends_with('\n'));
    let pid = eventually(read);
    drop(waiting);
    ends(&pid);
    cli.kill().expect("ours");
    cli.wait().expect("ours");
}

fn a_confined_command_is_not_checked() {
    let agent = Agent::start();
    let mut cli = agent.start_command(&["unshare", "--mount", "sleep", "1000"]);
    let refused = eventually(|| agent.check("true").err());
    assert!(refused.contains("a mount namespace of its own"), "{refused}");
    cli.kill().expect("ours");
    cli.wait().expect("ours");
}

/// Polls `answer` until it returns a value.
#[track_caller]
fn eventually<T>(mut answer: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        if let Some(answer) = answer() {
            return answer;
        }
        assert!(Instant::now() < deadline, "no answer in time");
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Whether a process exists and is not a zombie.
fn running(pid: u32) -> bool {
    std::fs::read_to_string(format!("/proc/{pid}/stat"))
        .is_ok_and(|stat| !stat.rsplit(')').next().expect("a rest").starts_with(" Z"))
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).expect("text")
}

/// The requests that the mock agent received.
#[derive(Clone, Debug, Default)]
struct RequestLog {
    attached: Vec<AttachCall>,
    detached: Vec<String>,
    refused: Option<u32>,
}

#[derive(Clone, Debug)]
struct AttachCall {
    request: AttachRequest,
    namespace: PathBuf,
    command_line: String,
}

type SharedLog = Arc<Mutex<RequestLog>>;

/// A mock agent that reports success without attaching anything.
struct Agent {
    socket: PathBuf,
    notes: SharedLog,
    _runtime: tokio::runtime::Runtime,
    _dir: tempfile::TempDir,
}

impl Agent {
    fn start() -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let socket = dir.path().join("api.sock");
        let notes = SharedLog::default();
        let app = axum::Router::new()
            .route("/v1/services", get(|| async { Json(serde_json::json!([])) }))
            .route("/v1/endpoints", post(attach))
            .route("/v1/endpoints/{endpoint}", delete(detach))
            .with_state(notes.clone());
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .expect("a runtime");
        let listener = runtime.block_on(async { tokio::net::UnixListener::bind(&socket) });
        let listener = listener.expect("a fresh path");
        runtime.spawn(async move { axum::serve(listener, app).await });
        Self { socket, notes, _runtime: runtime, _dir: dir }
    }

    fn cli(&self, network: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_overlayd"));
        command.arg("run").arg(format!("--socket={}", self.socket.display())).args([
            "--network",
            network,
            "--name",
            "web",
        ]);
        command
    }

    fn run(&self, command: &[&str]) -> Output {
        self.cli("app").arg("--").args(command).output().expect("the binary starts")
    }

    fn start_command(&self, command: &[&str]) -> Child {
        self.cli("app")
            .arg("--")
            .args(command)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("the binary starts")
    }

    /// Shell code that waits for a trapped signal, at most until this agent is dropped.
    ///
    /// It neither blocks nor starts a process. If a signal arrives just before `read` blocks, dash
    /// runs the trap only after `read` returns, and it drops a signal during vfork(2).
    fn busy_loop(&self) -> String {
        format!("while test -e {}; do :; done", self.socket.display())
    }

    /// Asks the `overlayd run` of the only endpoint for a health check, as the agent does.
    fn ask(&self, script: &str) -> UnixStream {
        let pid = eventually(|| self.requests().attached.first()?.request.pid);
        let socket = self.socket.with_file_name("checks").join(pid.to_string());
        let mut stream = UnixStream::connect(socket).expect("it listens");
        let command = serde_json::json!(["sh", "-c", script]);
        writeln!(stream, "{command}").expect("it reads");
        stream
    }

    /// The status and output of a health check, or why it does not run.
    fn check(&self, script: &str) -> Result<(Option<i64>, String), String> {
        let answer: serde_json::Value =
            serde_json::from_reader(self.ask(script)).expect("an answer");
        let Some(done) = answer.get("Ok") else {
            return Err(answer["Err"].as_str().expect("a reason").to_owned());
        };
        let bytes = done["output"].as_array().expect("bytes").iter();
        let bytes: Vec<u8> = bytes.map(|byte| byte.as_u64().expect("a byte") as u8).collect();
        Ok((done["status"].as_i64(), text(&bytes)))
    }

    fn requests(&self) -> RequestLog {
        self.notes.lock().expect("no test panics while it holds this").clone()
    }
}

async fn attach(State(notes): State<SharedLog>, Json(request): Json<AttachRequest>) -> Response {
    let mut notes = notes.lock().expect("no test panics while it holds this");
    let pid = request.pid.expect("`run` attaches a process");
    if request.network != "app" {
        notes.refused = Some(pid);
        let error = Failure {
            code: "unknown_network".into(),
            message: format!("there is no network {}", request.network),
            causes: Vec::new(),
            hint: Some("overlayd network ls".into()),
            ..Failure::default()
        };
        return (StatusCode::NOT_FOUND, Json(error)).into_response();
    }
    let read = |file: &str| std::fs::read_to_string(format!("/proc/{pid}/{file}"));
    notes.attached.push(AttachCall {
        request,
        namespace: std::fs::read_link(format!("/proc/{pid}/ns/net")).expect("it waits"),
        command_line: read("cmdline").expect("it waits"),
    });
    Json(Endpoint {
        id: format!("endpoint-{}", notes.attached.len()),
        name: "web".into(),
        aliases: Vec::new(),
        network: "app".into(),
        node: "h1".into(),
        ips: Vec::new(),
        mac: "02:00:00:00:00:01".into(),
        labels: BTreeMap::new(),
        service: None,
        ports: Vec::new(),
        state: "up".into(),
        detail: None,
        pid: Some(pid),
        ifname: Some("eth0".into()),
        netns: None,
    })
    .into_response()
}

async fn detach(
    State(notes): State<SharedLog>,
    Path(endpoint): Path<String>,
) -> Json<serde_json::Value> {
    notes.lock().expect("no test panics while it holds this").detached.push(endpoint);
    Json(serde_json::json!({}))
}
