//! Receives signals through a signalfd: those to forward to the command, and SIGCHLD.

use std::io;

use nix::sys::signal::{SigSet, Signal as MaskSignal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use rustix::process::Signal;
use tokio::io::unix::AsyncFd;

/// What a signal means for `overlayd run`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SignalEvent {
    /// A child changed its state.
    Child,
    /// Another process sent this signal. It is forwarded to the command.
    PassOn(Signal),
    /// The terminal sent this signal to the foreground process group, so the command has received
    /// it too.
    Shared(Signal),
}

/// Blocks signals in the calling thread and reads them. New threads and processes inherit the mask:
/// see [`release`].
pub(super) struct Signals(AsyncFd<SignalFd>);

impl Signals {
    /// Starts taking signals. Call it before any other thread is started.
    pub(super) fn take() -> io::Result<Self> {
        let set = taken();
        set.thread_block()?;
        let fd = SignalFd::with_flags(&set, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?;
        #[expect(deprecated, reason = "its successor is unsafe; a SignalFd owns its descriptor")]
        Ok(Self(AsyncFd::new(fd)?))
    }

    /// The next signal. Cancel-safe: a signal is read only when it is returned.
    pub(super) async fn next(&self) -> io::Result<SignalEvent> {
        loop {
            let mut ready = self.0.readable().await?;
            let read = ready.try_io(|fd| match fd.get_ref().read_signal()? {
                Some(info) => Ok(info),
                None => Err(io::ErrorKind::WouldBlock.into()),
            });
            let Ok(info) = read else { continue };
            let info = info?;
            let number = i32::try_from(info.ssi_signo).map_err(io::Error::other)?;
            return Ok(match Signal::from_named_raw(number).ok_or(io::ErrorKind::InvalidData)? {
                Signal::CHILD => SignalEvent::Child,
                signal if info.ssi_code == SI_KERNEL => SignalEvent::Shared(signal),
                signal => SignalEvent::PassOn(signal),
            });
        }
    }
}

/// Unblocks the signals that [`Signals::take`] blocked in the parent.
pub(super) fn release() -> nix::Result<()> {
    taken().thread_unblock()
}

fn taken() -> SigSet {
    let mut set: SigSet = PASSED_ON.into_iter().collect();
    set.add(MaskSignal::SIGCHLD);
    set
}

const PASSED_ON: [MaskSignal; 8] = [
    MaskSignal::SIGHUP,
    MaskSignal::SIGINT,
    MaskSignal::SIGQUIT,
    MaskSignal::SIGTERM,
    MaskSignal::SIGUSR1,
    MaskSignal::SIGUSR2,
    MaskSignal::SIGALRM,
    MaskSignal::SIGCONT,
];
/// `si_code` of a signal that the kernel sent, as the terminal does (`asm-generic/siginfo.h`).
const SI_KERNEL: i32 = 0x80;
