//! nginx and Redis, and their load generators. All share one core, so that a rate is the inverse of
//! the work per request on both hosts.

use std::fs;
use std::path::Path as FilePath;
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Job, Namespace, eventually};
use rustix::process::Signal;

use super::setup::Path;

pub(super) const CORE: usize = 0;
pub(super) const HTTP_PORT: u16 = 8080;
pub(super) const REDIS_PORT: u16 = 6379;
const CONNECTIONS: &str = "32";
const REDIS_REQUESTS: &str = "4000";
const BODY_BYTES: usize = 600;
const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy)]
pub(super) enum Workload {
    KeepAlive,
    NewConnections,
    Redis,
}

impl Workload {
    pub(super) const ALL: [Self; 3] = [Self::KeepAlive, Self::NewConnections, Self::Redis];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::KeepAlive => "nginx, keep-alive",
            Self::NewConnections => "nginx, a connection per request",
            Self::Redis => "Redis",
        }
    }

    /// The requests per second, during about 100 ms.
    pub(super) fn measure(self, path: &Path, jobs: &FilePath) -> Result<f64> {
        let rate = match self {
            Self::KeepAlive => wrk(path, "Connection: keep-alive", jobs),
            Self::NewConnections => wrk(path, "Connection: close", jobs),
            Self::Redis => redis_benchmark(path, jobs),
        };
        rate.with_context(|| format!("{} on {path}", self.name()))
    }
}

/// Starts both servers in a namespace.
pub(super) fn serve(namespace: &Namespace, jobs: &FilePath) -> Result<[Job; 2]> {
    let file = jobs.join("nginx.conf");
    if !file.exists() {
        fs::create_dir_all(jobs)?;
        fs::write(&file, nginx_config())?;
    }
    let mut nginx = pinned(namespace, "nginx");
    nginx.args(["-e", "stderr", "-c"]).arg(file).arg("-p").arg(jobs);
    let mut redis = pinned(namespace, "redis-server");
    redis.args(["--protected-mode", "no", "--save", "", "--hz", "1", "--dir"]).arg(jobs);
    Ok([Job::start(nginx, jobs)?, Job::start(redis, jobs)?])
}

/// Paths are relative to nginx's prefix. The defaults are the machine's, and read-only in a guest.
fn nginx_config() -> String {
    format!(
        "daemon off; master_process off; pid nginx.pid;
        events {{}}
        http {{
            access_log off; keepalive_requests 1000000;
            client_body_temp_path body; proxy_temp_path proxy; fastcgi_temp_path fastcgi;
            uwsgi_temp_path uwsgi; scgi_temp_path scgi;
            server {{ listen {HTTP_PORT}; return 200 {}; }}
        }}",
        "x".repeat(BODY_BYTES)
    )
}

/// Prepares a path's client, and waits until both servers respond to it.
pub(super) fn prepare(path: &Path) -> Result<()> {
    // All namespaces share one conntrack hash table. With few client ports, the closed connections
    // of one path do not slow the others.
    let settings = ["net.ipv4.ip_local_port_range=32768 33791", "net.ipv4.tcp_max_tw_buckets=0"];
    path.client.exec(&[&["sysctl", "-qw"][..], &settings].concat())?;
    eventually(&format!("{path} works"), TIMEOUT, || {
        path.client.exec(&["curl", "-fsS", "--noproxy", "*", "--max-time", "2", &url(path)])?;
        path.client.exec(&["redis-cli", "-h", &path.address, "-p", &redis_port(path), "ping"])?;
        Ok(())
    })
}

fn wrk(path: &Path, header: &str, jobs: &FilePath) -> Result<f64> {
    // wrk runs for at least a second, but looks for an interrupt every 100 ms. It prints its first
    // line after it has installed the handler.
    let mut command = pinned(&path.client, "stdbuf");
    command.args(["-oL", "wrk", "-t", "1", "-c", CONNECTIONS, "-H", header, &url(path)]);
    let mut job = Job::start(command, jobs)?;
    while job.stdout().is_empty() && job.is_running()? {
        sleep(Duration::from_millis(5));
    }
    sleep(Duration::from_millis(40));
    let output = job.stop(Signal::INT, TIMEOUT)?.ok()?;
    ensure!(!output.contains("Socket errors") && !output.contains("Non-2xx"), "{output}");
    let rate = output.lines().find_map(|line| line.strip_prefix("Requests/sec:"));
    Ok(rate.with_context(|| format!("no rate in {output}"))?.trim().parse()?)
}

fn redis_benchmark(path: &Path, jobs: &FilePath) -> Result<f64> {
    let mut command = pinned(&path.client, "redis-benchmark");
    command.args(["-h", &path.address, "-p", &redis_port(path)]);
    command.args(["-t", "get", "-n", REDIS_REQUESTS, "-c", CONNECTIONS, "--csv"]);
    let output = Job::start(command, jobs)?.wait(TIMEOUT)?.ok()?;
    let rate = output.lines().find_map(|line| line.strip_prefix(r#""GET",""#)?.split('"').next());
    Ok(rate.with_context(|| format!("no rate in {output}"))?.parse()?)
}

fn url(path: &Path) -> String {
    format!("http://{}:{}/", path.address, HTTP_PORT + path.port_offset)
}

fn redis_port(path: &Path) -> String {
    (REDIS_PORT + path.port_offset).to_string()
}

fn pinned(namespace: &Namespace, program: &str) -> Command {
    let mut command = namespace.command("taskset");
    command.args(["--cpu-list", &CORE.to_string(), program]);
    command
}
