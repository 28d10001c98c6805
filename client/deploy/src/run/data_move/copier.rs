//! Copies volumes between two hosts with `rsync` or `tar`, through this process.
//!
//! The programs run in a helper container on each host. While it runs, no prune deletes its volumes.
//! Its name is unique to the run, and the next run removes it, so a run that has lost its lock
//! cannot write to a copy that is in use.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use api::error::Failure;
use serde::Deserialize;
use tokio::time::Instant;

use crate::host::Host;
use crate::host::operation::{CopyMethod, HostOperation};
use crate::host::script::strings;
use crate::host::shell::{failed, within};
use crate::host::volumes::HELPER_PREFIX;
use crate::model::{DataMove, random_hex};
use crate::output::{Output, all};
use crate::progress::Progress;
use crate::run::fleet::Fleet;
use crate::supervisor::with_progress;

/// What must stay free on the new host, for the services to start.
const RESERVE_KIB: u64 = 64 << 10;
const RESERVE_INODES: u64 = 100;
/// The time limit of a step over all files. A larger volume gets more, at the rates below.
const BASE_LIMIT: Duration = Duration::from_secs(10 * 60);
const MIN_KIB_PER_SECOND: u64 = 5 << 10;
const MIN_FILES_PER_SECOND: u64 = 100;
/// A pass of this length is not worth shortening.
const SHORT_PASS: Duration = Duration::from_secs(1);

pub(super) struct Copier<'a> {
    source: &'a Host,
    target: &'a Host,
    planned: &'a DataMove,
    output: Output<'a>,
    helper: String,
    size: Cell<Measurement>,
    /// The decimals of a second that both file systems keep.
    time_decimals: Cell<u16>,
    method: Cell<CopyMethod>,
    /// Whether the programs of a failed transfer may still write.
    has_stray_writer: Cell<bool>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Pass {
    /// The services still run.
    Ahead,
    Final,
}

/// The output of [`HostOperation::MeasureVolumes`].
#[derive(Clone, Copy, Default, Deserialize)]
struct Measurement {
    used_kib: u64,
    /// The size with the holes of sparse files.
    apparent_kib: u64,
    files: u64,
    free_kib: u64,
    /// `None` if the file system has no limit.
    free_inodes: Option<u64>,
    time_decimals: u16,
    /// The earliest and the latest modification time of the files.
    modified_unix_seconds: [i64; 2],
    /// The earliest and the latest time that the file system can store.
    storable_unix_seconds: [i64; 2],
    has_rsync: bool,
}

impl<'a> Copier<'a> {
    pub(super) fn new(
        fleet: &'a Fleet,
        planned: &'a DataMove,
        output: Output<'a>,
    ) -> Result<Self, Failure> {
        let target = fleet.host(&planned.route.to)?;
        let suffix = random_hex::<6>().map_err(target.cannot("name a container"))?;
        Ok(Self {
            source: fleet.host(&planned.route.from)?,
            target,
            planned,
            output,
            helper: format!("{HELPER_PREFIX}{suffix}"),
            size: Cell::default(),
            time_decimals: Cell::default(),
            method: Cell::new(CopyMethod::Rsync),
            has_stray_writer: Cell::default(),
        })
    }

    /// Starts the helpers, and fails unless the data fits.
    pub(super) async fn start(&self) -> Result<(), Failure> {
        let Self { source, target, planned, .. } = self;
        let mut replaced = planned.copied.clone();
        replaced.retain(|name| planned.before.is_stale(&target.name, name));
        let start = async |host: &Host, volumes| {
            self.start_helper(host, volumes).await.map_err(host.cannot("measure the volumes"))
        };
        all([start(source, &planned.copied), start(target, &replaced)]).await?;
        let room = self.check_space().await?;
        let size = self.size.get();
        self.time_decimals.set(size.time_decimals.min(room.time_decimals));
        if !size.has_rsync || !room.has_rsync {
            self.method.set(CopyMethod::Tar);
            self.output.notice("without rsync on both hosts, the services stop for the whole copy");
        }
        Ok(())
    }

    /// Fails unless the data fits in place of what the new host's helper mounts. Returns the
    /// measurement of that host.
    async fn check_space(&self) -> Result<Measurement, Failure> {
        let Self { source, target, .. } = self;
        let (size, room) = tokio::join!(self.measure(source), self.measure(target));
        let size = size?;
        let room = room?;
        self.size.set(size);
        let hint = "delete files from the disk of Docker's volumes there, or choose another node";
        let needed_kib = size.used_kib.saturating_add(RESERVE_KIB);
        let available_kib = room.free_kib.saturating_add(room.used_kib);
        if needed_kib > available_kib {
            return Err(Failure::new(format!("{} has too little space", target.name))
                .because_of(format!(
                    "the move needs {} MiB, and {} MiB are free",
                    needed_kib >> 10,
                    available_kib >> 10
                ))
                .hint(hint));
        }
        let needed_inodes = size.files.saturating_add(RESERVE_INODES);
        let available_inodes = room.free_inodes.unwrap_or(u64::MAX).saturating_add(room.files);
        if needed_inodes > available_inodes {
            return Err(Failure::new(format!("{} has too few inodes", target.name))
                .because_of(format!(
                    "the move needs {needed_inodes}, and {available_inodes} are free"
                ))
                .hint(hint));
        }
        let [earliest, latest] = room.storable_unix_seconds;
        let storable = earliest..=latest;
        if let Some(time) = size.modified_unix_seconds.iter().find(|time| !storable.contains(*time))
        {
            return Err(Failure::new(format!("{} cannot store the time of a file", target.name))
                .because_of(format!(
                    "the file was modified at Unix time {time}, and the file system stores \
                     {earliest} to {latest}"
                ))
                .hint(format!(
                    "list such files on {} with `find PATH -newermt @{latest} -o ! -newermt \
                     @{earliest}`, and correct them with `touch`; or choose another node",
                    source.name
                )));
        }
        Ok(room)
    }

    /// Creates the new volumes with the labels of the originals.
    pub(super) async fn create_volumes(&self) -> Result<(), Failure> {
        let Self { source, target, planned, .. } = self;
        let cannot = target.cannot("create the volumes");
        let originals = source
            .inspect_volumes(&planned.copied)
            .await
            .map_err(source.cannot("inspect volumes"))?;
        // tar cannot remove an extended attribute from the top directory of an old copy.
        if !self.uses_rsync() {
            stop_helpers(target).await?;
            self.remove_volumes().await?;
        }
        for original in originals.into_iter().filter(|volume| planned.copied.contains(&volume.name))
        {
            let flags = original
                .labels
                .iter()
                .map(|(key, value)| format!("--label={key}={value}"))
                .collect();
            let create = HostOperation::CreateVolume { name: original.name, flags };
            target.change(&create, &[]).await.map_err(&cannot)?;
        }
        self.start_helper(target, &planned.copied).await.map_err(cannot)
    }

    /// Copies the data while the services still run. They must not stop for a copy that would fail,
    /// so `tar` runs too, although its final pass starts over.
    pub(super) async fn copy_ahead(&self) -> Result<(), Failure> {
        if self.uses_rsync()
            && let Err(failure) = self.synchronize_ahead().await
        {
            self.check_space().await?;
            self.fall_back_to_tar(&failure);
        }
        if !self.uses_rsync() {
            self.transfer(Pass::Ahead).await?;
        }
        // The data may have grown meanwhile.
        self.check_space().await.map(drop)
    }

    /// Runs `rsync` until only recent changes remain, and chooses the method of the final pass.
    async fn synchronize_ahead(&self) -> Result<(), Failure> {
        let first = self.time_pass_ahead().await?;
        // The second pass gets what was written during the first.
        let with_blocks = self.time_pass_ahead().await?;
        if with_blocks < SHORT_PASS || with_blocks < first / 2 {
            return Ok(());
        }
        // The search for many scattered changes can take longer than sending their files in full.
        // That depends on the network and on how well the data compresses, so it is measured.
        self.method.set(CopyMethod::RsyncWholeFiles);
        let in_full = self.time_pass_ahead().await?;
        if in_full < with_blocks {
            return Ok(());
        }
        // The search gets slower with each pass if the services write faster than it finds.
        self.method.set(CopyMethod::Rsync);
        if in_full < self.time_pass_ahead().await? {
            self.method.set(CopyMethod::RsyncWholeFiles);
        }
        Ok(())
    }

    /// Copies the changes while the services run, and returns how long that took.
    async fn time_pass_ahead(&self) -> Result<Duration, Failure> {
        let mut began = Instant::now();
        // Some changes during a pass make rsync exit, such as one to a file's attributes.
        if self.transfer(Pass::Ahead).await.is_err() {
            began = Instant::now();
            self.transfer(Pass::Ahead).await?;
        }
        Ok(began.elapsed())
    }

    /// Copies the data of stopped services, and returns the digest that both sides have.
    pub(super) async fn copy_and_verify(&self) -> Result<String, Failure> {
        loop {
            let attempt = async {
                self.transfer(Pass::Final).await?;
                self.verify().await
            };
            match attempt.await {
                // rsync skips a file that has changed without a new size or time.
                Err(failure) if self.uses_rsync() => self.fall_back_to_tar(&failure),
                result => return result,
            }
        }
    }

    pub(super) async fn fingerprint_of_copy(&self) -> Result<String, Failure> {
        self.fingerprint(self.target).await
    }

    /// Removes the helpers.
    pub(super) async fn stop(&self) -> Result<(), Failure> {
        all([self.source, self.target].map(stop_helpers)).await.map(drop)
    }

    pub(super) async fn remove_volumes(&self) -> Result<(), Failure> {
        let remove = HostOperation::RemoveVolumes { names: strings(&self.planned.copied) };
        self.target
            .change(&remove, &[])
            .await
            .map_err(self.target.cannot("delete the incomplete copy"))
    }

    fn uses_rsync(&self) -> bool {
        self.method.get() != CopyMethod::Tar
    }

    fn fall_back_to_tar(&self, failure: &Failure) {
        self.output.warn(&Failure::new("tar takes over from rsync").because_of(failure));
        self.method.set(CopyMethod::Tar);
    }

    async fn verify(&self) -> Result<String, Failure> {
        let name = &self.target.name;
        let (original, copy) =
            tokio::join!(self.fingerprint(self.source), self.fingerprint_of_copy());
        let copy = copy?;
        if original? != copy {
            return Err(Failure::new(format!("the copy on {name} differs from the original"))
                .hint(
                    "stop the other programs that write to the data, and run the command again",
                ));
        }
        self.output.explain(&format!("verified the copy on {name}"));
        Ok(copy)
    }

    async fn transfer(&self, pass: Pass) -> Result<(), Failure> {
        let Self { source, target, .. } = self;
        let verb = if pass == Pass::Final { "copying" } else { "copying ahead" };
        let action = format!("{verb} from {} to {}", source.name, target.name);
        let mut bytes = 0;
        if self.uses_rsync() {
            bytes += self.send(CopyMethod::HollowFiles, pass, &action).await?;
        }
        bytes += self.send(self.method.get(), pass, &action).await?;
        self.output.explain(&format!("{action}: {} MiB sent", bytes >> 20));
        Ok(())
    }

    /// Connects a sender to a receiver, and returns the number of bytes sent.
    async fn send(&self, method: CopyMethod, pass: Pass, action: &str) -> Result<u64, Failure> {
        let Self { source, target, output, .. } = self;
        let is_final = pass == Pass::Final;
        let total_mib = self.size.get().used_kib >> 10;
        let attempt = async || {
            if self.has_stray_writer.replace(true) {
                self.start_helper(target, &self.planned.copied).await?;
            }
            let receiver = target
                .shell
                .spawn(&self.in_helper(HostOperation::ReceiveVolumes { method, is_final }))
                .await?;
            let sender = source
                .shell
                .spawn(&self.in_helper(HostOperation::SendVolumes { method, is_final }))
                .await?;
            let progress = Progress::new("reading the files", self.time_limit());
            let advance = |bytes: u64| {
                progress.advance(
                    format!("{} MiB sent, for {total_mib} MiB of data", bytes >> 20),
                    self.time_limit(),
                );
            };
            progress
                .watch(action, &|line| output.explain(line), sender.connect(receiver, advance))
                .await
        };
        let result = source.shell.repeat(async || target.shell.repeat(&attempt).await).await;
        let hint = "correct the cause, then run this command again";
        let bytes =
            result.map_err(failed(format!("cannot copy the data to {}", target.name), hint))?;
        self.has_stray_writer.set(false);
        Ok(bytes)
    }

    async fn measure(&self, host: &Host) -> Result<Measurement, Failure> {
        let measured = async {
            Ok(serde_json::from_str(&self.read(host, HostOperation::MeasureVolumes).await?)?)
        };
        measured.await.map_err(host.cannot("measure the volumes"))
    }

    async fn fingerprint(&self, host: &Host) -> Result<String, Failure> {
        let time_decimals = self.time_decimals.get();
        self.read(host, HostOperation::FingerprintVolumes { time_decimals })
            .await
            .map_err(host.cannot("verify the data"))
    }

    async fn read(&self, host: &Host, operation: HostOperation) -> io::Result<String> {
        let operation = self.in_helper(operation);
        let read = host.shell.repeat(async || {
            let process = host.shell.spawn(&operation).await?;
            within(self.time_limit(), process.finish(tokio::io::empty())).await
        });
        with_progress(|| host.shell.describe(&operation), read).await
    }

    async fn start_helper(&self, host: &Host, volumes: &BTreeSet<String>) -> io::Result<()> {
        let start = HostOperation::StartHelper {
            project: host.project.clone(),
            helper: self.helper.clone(),
            is_read_only: host.name == self.source.name,
            volumes: strings(volumes),
        };
        host.change(&start, &[]).await
    }

    fn in_helper(&self, operation: HostOperation) -> HostOperation {
        HostOperation::InHelper { helper: self.helper.clone(), operation: Box::new(operation) }
    }

    fn time_limit(&self) -> Duration {
        let Measurement { apparent_kib, files, .. } = self.size.get();
        BASE_LIMIT
            + Duration::from_secs(apparent_kib / MIN_KIB_PER_SECOND + files / MIN_FILES_PER_SECOND)
    }
}

/// Removes the helpers of any run from a host.
pub(in crate::run) async fn stop_helpers(host: &Host) -> Result<(), Failure> {
    let stop = HostOperation::StopHelpers { project: host.project.clone() };
    host.change(&stop, &[]).await.map_err(host.cannot("remove the helper container"))
}
