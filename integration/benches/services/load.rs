//! Load generators: one-byte echo servers, and clients that measure rates and latency.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use integration::{Job, Namespace, eventually};
use rustix::net::sockopt::{
    Timeout, set_socket_linger, set_socket_reuseaddr, set_socket_timeout, set_tcp_nodelay,
};
use rustix::net::{AddressFamily, SocketType, bind, connect, socket};
use rustix::thread::{CpuSet, sched_setaffinity};
use serde_json::Value;

use crate::stats::median;

/// A server in a namespace that replies to each byte with its marker byte. It serves one connection
/// at a time per port, and stops when dropped.
pub(crate) struct Server {
    listeners: Vec<Arc<TcpListener>>,
    threads: Vec<JoinHandle<()>>,
}

impl Server {
    pub(crate) fn start(ns: &Namespace, ports: &[u16], mark: u8) -> Result<Self> {
        Self::start_on(last_core(), ns, ports, mark)
    }

    pub(crate) fn start_on(core: usize, ns: &Namespace, ports: &[u16], mark: u8) -> Result<Self> {
        let mut server = Self { listeners: Vec::new(), threads: Vec::new() };
        for port in ports {
            let listener = ns.within(|| Ok(Arc::new(TcpListener::bind(("::", *port))?)))?;
            server.listeners.push(listener.clone());
            server.threads.push(thread::spawn(move || {
                on_core(core);
                while let Ok((stream, _)) = listener.accept() {
                    // Clients close with a reset, so errors are expected.
                    let _ = answer(stream, mark);
                }
            }));
        }
        Ok(server)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        for listener in &self.listeners {
            // Wakes the accepting thread. This fails only if that thread has already exited.
            let _ = rustix::net::shutdown(listener, rustix::net::Shutdown::Both);
        }
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

/// Responds to each byte with `mark`.
pub(crate) fn answer(mut stream: TcpStream, mark: u8) -> std::io::Result<()> {
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let mut byte = [0];
    while stream.read(&mut byte)? > 0 {
        stream.write_all(&[mark])?;
    }
    stream.shutdown(Shutdown::Both)
}

/// A TCP connection in this thread's namespace. It closes with a reset, to avoid TIME_WAIT.
pub(crate) struct Connection(OwnedFd);

impl Connection {
    pub(crate) fn open(to: SocketAddr, from: Option<SocketAddr>) -> Result<Self> {
        let family = if to.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
        let fd = socket(family, SocketType::STREAM, None)?;
        set_socket_timeout(&fd, Timeout::Recv, Some(TIMEOUT))?;
        set_socket_timeout(&fd, Timeout::Send, Some(TIMEOUT))?;
        set_socket_linger(&fd, Some(Duration::ZERO))?;
        set_tcp_nodelay(&fd, true)?;
        if let Some(from) = from {
            set_socket_reuseaddr(&fd, true)?;
            bind(&fd, &from).with_context(|| format!("cannot bind {from}"))?;
        }
        connect(&fd, &to).with_context(|| format!("cannot connect to {to}"))?;
        Ok(Self(fd))
    }

    /// Sends one byte, and returns the server's marker byte.
    pub(crate) fn ask(&self) -> Result<u8> {
        let mut byte = [0];
        rustix::io::write(&self.0, b"x")?;
        ensure!(rustix::io::read(&self.0, &mut byte)? == 1, "closed without an answer");
        Ok(byte[0])
    }
}

impl From<Connection> for TcpStream {
    fn from(connection: Connection) -> Self {
        connection.0.into()
    }
}

/// Measures sequential connections per second, each with a one-byte round trip. Uses the median
/// duration to filter out noise, and makes at least one connection.
pub(crate) fn connections(ns: &Namespace, to: SocketAddr, time: Duration) -> Result<f64> {
    ns.within(|| {
        on_one_core();
        let start = Instant::now();
        let mut last = start;
        let mut times = Vec::new();
        loop {
            Connection::open(to, None)?.ask()?;
            let now = Instant::now();
            times.push((now - last).as_secs_f64());
            last = now;
            if now - start >= time {
                break;
            }
        }
        Ok(1.0 / median(times))
    })
}

/// The median and p99 latency of `count` requests on one connection, in microseconds.
pub(crate) fn latency(ns: &Namespace, to: SocketAddr, count: usize) -> Result<(f64, f64)> {
    let mut times = ns.within(|| {
        on_one_core();
        let connection = Connection::open(to, None)?;
        let ask = |_| {
            let start = Instant::now();
            connection.ask()?;
            Ok(start.elapsed().as_secs_f64() * 1e6)
        };
        (0..count).map(ask).collect::<Result<Vec<f64>>>()
    })?;
    times.sort_by(f64::total_cmp);
    Ok((times[count / 2], times[count * 99 / 100]))
}

/// Starts an `iperf3` server in a namespace, and waits until it listens.
pub(crate) fn iperf_server(ns: &Namespace, jobs: &std::path::Path) -> Result<Job> {
    let mut command = ns.command("iperf3");
    command.args(["--server", "--forceflush"]);
    let mut job = Job::start(command, jobs)?;
    job.expect_output("listening", TIMEOUT)?;
    Ok(job)
}

/// The throughput of one TCP stream in bit/s, as the median of 100 ms intervals. `time` is
/// truncated to whole seconds; below one second, 1 MB is sent instead.
pub(crate) fn throughput(ns: &Namespace, to: SocketAddr, time: Duration) -> Result<f64> {
    streams(ns, to, 1, time).map(|(rate, _)| rate)
}

/// Like [`throughput`], for parallel streams. Also returns the bytes received.
pub(crate) fn streams(
    ns: &Namespace,
    to: SocketAddr,
    count: usize,
    time: Duration,
) -> Result<(f64, f64)> {
    let (limit, amount) = match time.as_secs() {
        0 => ("--bytes", "1M".to_owned()),
        seconds => ("--time", seconds.to_string()),
    };
    // The server handles one client at a time, and may still be busy with the previous one.
    eventually("iperf3 measures", TIMEOUT, || {
        let text = ns.exec(&[
            "iperf3",
            "--json",
            "--interval",
            "0.1",
            // Pin the client and the server to separate cores.
            "--affinity",
            "0,1",
            limit,
            &amount,
            "--parallel",
            &count.to_string(),
            "--client",
            &to.ip().to_string(),
            "--port",
            &to.port().to_string(),
        ])?;
        let answer: Value = serde_json::from_str(&text)?;
        let intervals = answer["intervals"].as_array().into_iter().flatten();
        let rates: Vec<f64> =
            intervals.filter_map(|tenth| tenth["sum"]["bits_per_second"].as_f64()).collect();
        ensure!(!rates.is_empty(), "iperf3 said no rate: {}", answer["error"]);
        let bytes = answer["end"]["sum_received"]["bytes"].as_f64().unwrap_or_default();
        Ok((median(rates), bytes))
    })
}

/// Pins this thread to the last core. Client and server share it, so that results exclude the
/// wake-up latency of an idle core.
pub(crate) fn on_one_core() {
    on_core(last_core());
}

fn last_core() -> usize {
    thread::available_parallelism().map_or(1, usize::from) - 1
}

/// Pins this thread.
pub(crate) fn on_core(core: usize) {
    let mut one = CpuSet::new();
    one.set(core);
    // If pinning fails, the results are only noisier.
    let _ = sched_setaffinity(None, &one);
}

/// The `iperf3` server's port.
pub(crate) const IPERF: u16 = 5201;

const TIMEOUT: Duration = Duration::from_secs(10);
