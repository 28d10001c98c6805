//! `overlayd capture`: writes the packets of an endpoint's network namespace as pcapng.

mod dns_port;
mod filter;
mod pcapng;
mod recorder;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use api::client::Client;
use api::error::Failure;
use client::terminal::output::{Io, count, list};
use client::terminal::values::parse_duration;
use overlay::kernel::packet_socket::PacketSocket;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::{local_sandbox, private_file};
use recorder::{Limits, Recorder, StopReason, Summary};

/// Arguments of `overlayd capture`.
#[derive(Debug, clap::Args)]
pub struct CaptureArgs {
    /// Endpoint name, NETWORK/NAME, NODE/NAME or ID, or a container's name or ID
    endpoint: String,
    /// File to write, with mode 0600; `-` for standard output
    #[arg(short, long, value_name = "FILE")]
    write: PathBuf,
    /// Stop after this many packets
    #[arg(short, long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// Stop after this time
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    duration: Option<Duration>,
    /// Stop before the output exceeds this size, such as 500K, 100M or 2G
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    max_size: Option<u64>,
    /// Capture only packets that match this pcap-filter(7) expression
    filter: Vec<String>,
}

pub(crate) async fn capture(
    client: &Client,
    args: CaptureArgs,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    let target = local_sandbox::open(client, &args.endpoint, "capture").await?;
    let program = filter::compile(&args.filter.join(" "), &target)?;
    let socket = target.netns.run(|| PacketSocket::open(&program)).flatten();
    let socket = socket.with_context(|| format!("cannot capture on {}", args.endpoint))?;
    let output = private_file::create(&args.write)?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let limits = Limits { packets: args.count, bytes: args.max_size, duration: args.duration };
    let recorder = Recorder::new(socket, target, output, limits)?;
    io.explain(&format!("Capturing on {} ({}).\n", args.endpoint, list(recorder.interfaces())))?;

    // Writes block while a pipe's reader stalls, so they get their own thread and signals still
    // work.
    let stop = Arc::new(AtomicBool::new(false));
    let (done, mut result) = oneshot::channel();
    let stopped = stop.clone();
    std::thread::spawn(move || done.send(recorder.run(&stopped)));
    let finished = tokio::select! {
        finished = &mut result => Some(finished),
        _ = interrupt.recv() => None,
        _ = terminate.recv() => None,
    };
    stop.store(true, Ordering::Relaxed);
    let finished = match finished {
        Some(finished) => finished,
        None => timeout(FLUSH_TIMEOUT, result).await.map_err(|_| {
            Failure::new("the capture is incomplete").because_of("the output accepts no more data")
        })?,
    };
    let summary =
        finished?.with_context(|| format!("cannot capture to {}", args.write.display()))?;
    io.explain(&describe(&summary))?;
    Ok(0)
}

fn describe(summary: &Summary) -> String {
    let reason = match summary.reason {
        StopReason::Signal => "interrupted",
        StopReason::Count => "reached the packet count",
        StopReason::Duration => "reached the duration",
        StopReason::Size => "reached the size limit",
        StopReason::EndpointGone => "the endpoint is gone",
        StopReason::ReaderGone => "the reader closed the pipe",
    };
    let packets = count(summary.packets, "packet");
    let drops = summary.drops;
    format!("Stopped: {reason}.\n{packets} captured, {drops} dropped by the kernel.\n")
}

/// Parses a number of bytes with an optional binary unit: `K`, `KB` and `KiB` all mean 1024.
fn parse_size(text: &str) -> Result<u64, String> {
    let (number, unit) =
        text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let factor: Option<u64> = match unit.trim().to_ascii_lowercase().as_str() {
        "" | "b" => Some(1),
        "k" | "kb" | "kib" => Some(1 << 10),
        "m" | "mb" | "mib" => Some(1 << 20),
        "g" | "gb" | "gib" => Some(1 << 30),
        _ => None,
    };
    let size = factor.and_then(|factor| number.parse::<u64>().ok()?.checked_mul(factor));
    size.filter(|size| *size >= 1 << 10)
        .ok_or_else(|| "expected a size of at least 1K, such as 500K, 100M or 2G".to_owned())
}

/// How long the queued packets may take to be written after a signal.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_binary_units_and_a_minimum() {
        for (text, size) in [("2048", 2048), ("1k", 1024), ("3MB", 3 << 20), ("2GiB", 2 << 30)] {
            assert_eq!(parse_size(text), Ok(size), "{text}");
        }
        for text in ["", "100", "M", "-1M", "1.5M", "1T", "5ä", "99999999999999G"] {
            assert!(parse_size(text).is_err(), "{text}");
        }
    }
}
