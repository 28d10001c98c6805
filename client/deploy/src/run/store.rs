//! The copies of a project's releases on the reachable managers. No release is read from a worker.

use std::io;

use api::error::Failure;
use api::text::some_of;
use api::types::ReleaseId;

use super::fleet::Fleet;
use crate::concurrent::join_all;
use crate::host::Host;
use crate::host::operation::ReleasePart;
use crate::output::{Output, all, combine};
use crate::release::{MAX_BYTES, Manifest, Release};

/// The saved releases of the project that a fleet is connected for.
#[derive(Clone, Copy)]
pub(super) struct ReleaseStore<'a>(pub(super) &'a Fleet);

impl<'a> ReleaseStore<'a> {
    pub(super) async fn manifest(self, id: &ReleaseId) -> Result<Manifest, Failure> {
        if let Some(known) = self.0.manifests.borrow().get(&id.digest) {
            return Ok(known.clone());
        }
        let read =
            self.read(None, id, ReleasePart::Manifest, |file| Manifest::decode(id, &file)).await;
        read.inspect(|manifest| self.remember(id, manifest))
    }

    /// As [`Self::manifest`], from a copy whose contents are intact.
    pub(super) async fn checked_manifest(self, id: &ReleaseId) -> Result<Manifest, Failure> {
        self.read(None, id, ReleasePart::Summary, |summary| self.check(id, &summary)).await
    }

    /// As [`Self::manifest`], for any project.
    pub(super) async fn manifest_of(
        self,
        project: &str,
        id: &ReleaseId,
    ) -> Result<Manifest, Failure> {
        self.read(Some(project), id, ReleasePart::Manifest, |file| Manifest::decode(id, &file))
            .await
    }

    /// The manifest of each release, unless no copy can be read.
    pub(super) async fn manifests(self, ids: &[ReleaseId]) -> Vec<Option<Manifest>> {
        join_all(ids.iter().map(async |id| self.manifest(id).await.ok())).await
    }

    pub(super) async fn release(self, id: &ReleaseId) -> Result<Release, Failure> {
        self.read(None, id, ReleasePart::Whole, |file| Release::decode(id, &file)).await
    }

    /// The verified file of a release.
    pub(super) async fn file(self, id: &ReleaseId) -> Result<Vec<u8>, Failure> {
        self.read(None, id, ReleasePart::Whole, |file| Release::decode(id, &file).map(|_| file))
            .await
    }

    /// The managers that have an intact copy of a release, and the other reachable ones.
    pub(super) async fn holders(self, id: &ReleaseId) -> (Vec<&'a Host>, Vec<&'a Host>) {
        let checks = self.managers().into_iter().map(async |host| {
            let check = |summary: Vec<u8>| self.check(id, &summary);
            let read = host.read_release(
                ReleasePart::Summary,
                &host.project,
                &id.digest,
                MAX_BYTES,
                check,
            );
            (host, read.await.is_ok())
        });
        let mut holders = Vec::new();
        let mut others = Vec::new();
        for (host, has_copy) in join_all(checks).await {
            if has_copy { holders.push(host) } else { others.push(host) }
        }
        (holders, others)
    }

    /// Writes a new release to every manager. One copy is enough to go on.
    pub(super) async fn add(self, id: &ReleaseId, file: &[u8]) -> Result<(), Failure> {
        let managers = self.managers();
        let failures = write(&managers, id, file).await;
        if failures.len() == managers.len() { combine(failures) } else { Ok(()) }
    }

    /// Copies a release to the managers that lack an intact copy, such as a new one.
    pub(super) async fn replicate(self, id: &ReleaseId, output: Output<'_>) {
        let (holders, lacking) = self.holders(id).await;
        if holders.is_empty() || lacking.is_empty() {
            return;
        }
        let failures = match self.file(id).await {
            Ok(file) => write(&lacking, id, &file).await,
            Err(failure) => vec![failure],
        };
        failures.iter().for_each(|failure| output.warn(failure));
    }

    /// Deletes the files whose names `is_kept` rejects, and all on a manager that was demoted.
    pub(super) async fn retain(self, is_kept: impl Fn(&str) -> bool) -> Result<(), Failure> {
        let cleaned = self.0.hosts.iter().map(async |host| {
            let result = host.retain_releases(|name| host.is_manager && is_kept(name)).await;
            result.map_err(host.cannot("delete saved releases"))
        });
        all(cleaned).await.map(drop)
    }

    /// The managers that are down, skipped or unusable.
    pub(super) fn absent_managers(self) -> Vec<&'a str> {
        let managers = self.0.nodes.iter().filter(|node| node.is_manager());
        managers.map(|node| node.name.as_str()).filter(|name| self.0.host(name).is_err()).collect()
    }

    /// The reachable managers, starting with this host.
    pub(super) fn managers(self) -> Vec<&'a Host> {
        self.0.local_first().into_iter().filter(|host| host.is_manager).collect()
    }

    fn check(self, id: &ReleaseId, summary: &[u8]) -> io::Result<Manifest> {
        Manifest::decode_checked(id, summary).inspect(|manifest| self.remember(id, manifest))
    }

    fn remember(self, id: &ReleaseId, manifest: &Manifest) {
        self.0.manifests.borrow_mut().entry(id.digest.clone()).or_insert_with(|| manifest.clone());
    }

    /// Returns the first copy that `decode` accepts.
    async fn read<T>(
        self,
        other_project: Option<&str>,
        id: &ReleaseId,
        part: ReleasePart,
        decode: impl Fn(Vec<u8>) -> io::Result<T>,
    ) -> Result<T, Failure> {
        let mut failure = Failure::new(format!("no reachable manager has release {}", id.number));
        for host in self.managers() {
            let project = other_project.unwrap_or(&host.project);
            match host.read_release(part, project, &id.digest, MAX_BYTES, &decode).await {
                Ok(found) => return Ok(found),
                Err(error) => failure = failure.because_of(format!("{}: {error}", host.login())),
            }
        }
        let absent = self.absent_managers();
        if !absent.is_empty() {
            failure = failure.because_of(format!("unreachable: {}", some_of(&absent)));
        }
        Err(failure.hint(
            "deploy the whole project from its files; or, if the release is in a home directory, \
             have the user who deployed it run `overlayd stack history` once",
        ))
    }
}

async fn write(hosts: &[&Host], id: &ReleaseId, file: &[u8]) -> Vec<Failure> {
    let action = format!("save release {}", id.number);
    let writes = hosts.iter().map(async |host| {
        host.write_release(&id.digest, file).await.err().map(host.cannot(&action))
    });
    join_all(writes).await.into_iter().flatten().collect()
}
