//! Copies volumes between two hosts with `rsync` or `tar`, through this process.
//!
//! The programs run in a helper container on each host. While it runs, no prune deletes its volumes.
//! Its name is unique to the run, and the next run removes it, so a run that has lost its lock
//! cannot write to a copy that is in use.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use api::error::{Failure, escape_untrusted};
use tokio::time::Instant;

use super::capacity::{Measurement, check_capacity};
use super::passes::{PassCost, converge};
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

/// The time limit of a step over all files. A larger volume gets more, at the rates below.
const BASE_LIMIT: Duration = Duration::from_secs(10 * 60);
const MIN_KIB_PER_SECOND: u64 = 5 << 10;
const MIN_FILES_PER_SECOND: u64 = 100;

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
    /// Whether both helpers have `overlayd patch-blocks`.
    can_patch: Cell<bool>,
    /// Whether the programs of a failed transfer may still write.
    has_stray_writer: Cell<bool>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Pass {
    /// The services still run.
    Ahead,
    Final,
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
            can_patch: Cell::default(),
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
        self.can_patch.set(size.can_patch && room.can_patch);
        if !size.has_rsync || !room.has_rsync {
            self.method.set(CopyMethod::Tar);
            self.output.notice("without rsync on both hosts, the services stop for the whole copy");
        } else if !self.can_patch.get() {
            let host = if size.can_patch { &target.name } else { &source.name };
            self.output.notice(&format!(
                "a busy database stops for longer, because {host} cannot run `overlayd \
                 patch-blocks` in a container"
            ));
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
        check_capacity(&size, &room, &source.name, &target.name)?;
        if room.ignores_case && !size.ignores_case {
            self.check_case().await?;
        }
        Ok(room)
    }

    /// Fails if a case-insensitive file system would merge two files.
    async fn check_case(&self) -> Result<(), Failure> {
        let Self { source, target, .. } = self;
        let path = self.read(source, HostOperation::FindCaseCollision).await;
        let path = path.map_err(source.cannot("list the files"))?;
        if path.is_empty() {
            return Ok(());
        }
        Err(Failure::new(format!("{} cannot store names that differ only in case", target.name))
            .because_of(format!(
                "its file system is case-insensitive, and would merge several files into {}",
                escape_untrusted(&path)
            ))
            .hint(format!("rename one of them on {}, or choose another node", source.name)))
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
        let pass = async |method| self.time_pass_ahead(method).await;
        let method = converge(self.size.get().files, pass).await?;
        self.method.set(method);
        Ok(())
    }

    /// Copies the changes while the services run.
    async fn time_pass_ahead(&self, method: CopyMethod) -> Result<PassCost, Failure> {
        self.method.set(method);
        let attempt = async || {
            let began = Instant::now();
            let bytes = self.transfer(Pass::Ahead).await?;
            Ok(PassCost { duration: began.elapsed(), bytes })
        };
        match attempt().await {
            // Some changes during a pass make rsync exit, such as one to a file's attributes.
            Err(_) => attempt().await,
            cost => cost,
        }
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

    /// Runs one pass, and returns the number of bytes sent.
    async fn transfer(&self, pass: Pass) -> Result<u64, Failure> {
        let Self { source, target, .. } = self;
        let verb = if pass == Pass::Final { "copying" } else { "copying ahead" };
        let action = format!("{verb} from {} to {}", source.name, target.name);
        let mut bytes = 0;
        if self.uses_rsync() {
            bytes += self.send(CopyMethod::HollowFiles, pass, &action).await?;
        }
        bytes += self.send(self.method.get(), pass, &action).await?;
        self.output.explain(&format!("{action}: {} MiB sent", bytes >> 20));
        Ok(bytes)
    }

    /// Connects a sender to a receiver, and returns the number of bytes sent.
    async fn send(&self, method: CopyMethod, pass: Pass, action: &str) -> Result<u64, Failure> {
        let Self { source, target, output, .. } = self;
        let is_final = pass == Pass::Final;
        let can_patch = self.can_patch.get();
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
                .spawn(&self.in_helper(HostOperation::SendVolumes { method, is_final, can_patch }))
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
