//! The cluster's secrets and configs. Together, they are the only release of the reserved project
//! [`Project::STORE`], so the managers have the file, and gossip has only its salted digest.

mod usage;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

use api::client::Client;
use api::error::{Failure, escape_untrusted};
use api::text::some_of;
use api::types::{Project, ReleaseId};

use self::usage::Usage;
use super::cluster::Cluster;
use super::fleet::Fleet;
use super::input::Input;
use super::store::ReleaseStore;
use crate::agent::Fenced;
use crate::host::lease::with_leases;
use crate::host::shell::failed;
use crate::host::{SshOptions, System};
use crate::model::{StoreKey, random_hex};
use crate::output::Output;
use crate::release::objects::{ObjectKind, StoredObject};
use crate::release::{Manifest, Release};

/// The limit of the file, which each command reads as a whole.
const MAX_BYTES: usize = 32 << 20;
const MAX_ANCESTORS: usize = 1000;
/// How many changes of other commands a read follows.
const MAX_REREADS: usize = 20;

/// The options of [`SecretStore::create`].
#[derive(Clone, Copy, Debug)]
pub struct CreateOptions {
    /// Whether the object replaces one of the same name.
    pub replaces: bool,
    /// Whether a store that cannot be read starts empty.
    pub discards_lost: bool,
}

/// The store of a cluster, as one manager reaches it.
#[derive(Clone, Copy)]
pub struct SecretStore<'a> {
    /// The manager's API.
    pub client: &'a Client,
    /// How to reach the other managers.
    pub ssh: &'a SshOptions,
    /// Where warnings go.
    pub output: Output<'a>,
}

impl SecretStore<'_> {
    /// Returns all objects. With `repairs`, a manager that lacks the file gets it.
    ///
    /// # Errors
    /// No reachable manager has the current file.
    pub async fn read(self, repairs: bool) -> Result<Vec<StoredObject>, Failure> {
        self.run(async |cluster| read(cluster, self.ssh, repairs).await).await
    }

    /// Adds an object.
    ///
    /// # Errors
    /// The name is taken, or the store cannot be read or written.
    pub async fn create(self, new: StoredObject, options: CreateOptions) -> Result<(), Failure> {
        self.run(async |cluster| create(cluster, self.ssh, new, options).await).await
    }

    /// Adds those of the objects whose names are free.
    pub(super) async fn add_missing(self, mut new: Vec<StoredObject>) -> Result<(), Failure> {
        let add = |objects: &mut Vec<StoredObject>| {
            new.retain(|own| StoredObject::find(objects, own.kind, &own.name).is_err());
            objects.extend(new);
            Ok(())
        };
        self.run(async |cluster| change(cluster, self.ssh, false, add).await).await
    }

    /// Removes those of the named objects that no service uses, as Docker does. Returns the result
    /// for each name.
    ///
    /// # Errors
    /// One does not exist, or the store or a current release cannot be read. Nothing is removed then.
    pub async fn remove(
        self,
        kind: ObjectKind,
        names: &[String],
    ) -> Result<Vec<Result<(), Failure>>, Failure> {
        self.run(async |cluster| remove(cluster, self.ssh, kind, names).await).await
    }

    /// Gives `input` the external secrets and configs that have no file, and names each one.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub async fn supply(self, input: &mut Input, is_dry_run: bool) -> Result<(), Failure> {
        self.run(async |cluster| supply(cluster, self.ssh, input, is_dry_run).await).await
    }

    /// Runs `command` on the cluster of the store.
    async fn run<T>(self, command: impl AsyncFnOnce(&Cluster<'_>) -> T) -> T {
        let agent = Fenced(self.client);
        let cluster = Cluster::through(&agent, Rc::new(System), Project::STORE, self.output);
        with_leases(self.output, Box::pin(command(&cluster))).await
    }
}

async fn read(
    cluster: &Cluster<'_>,
    ssh: &SshOptions,
    repairs: bool,
) -> Result<Vec<StoredObject>, Failure> {
    if cluster.retry(|| cluster.agent.project(Project::STORE)).await?.releases.is_empty() {
        return Ok(Vec::new());
    }
    let fleet = connect(cluster, ssh).await?;
    let store = ReleaseStore(&fleet);
    let Some((id, Manifest { objects, ancestors, .. })) = current(cluster, &fleet).await? else {
        return Ok(Vec::new());
    };
    if repairs && !store.holders(&id).await.1.is_empty() && fleet.lock().await.is_ok() {
        let state = fleet.records(cluster).await?;
        if state.releases.contains(&id) {
            store.replicate(&id, cluster.output).await;
            delete_ancestors(cluster.output, &fleet, &id, &ancestors).await;
        }
    }
    Ok(objects)
}

/// Runs [`SecretStore::create`] on the cluster of the store.
pub(crate) async fn create(
    cluster: &Cluster<'_>,
    ssh: &SshOptions,
    new: StoredObject,
    options: CreateOptions,
) -> Result<(), Failure> {
    change(cluster, ssh, options.discards_lost, |objects| {
        let key = new.key();
        if options.replaces {
            objects.retain(|other| other.key() != key);
        } else if objects.iter().any(|other| other.key() == key) {
            return Err(Failure::new(format!("{key} exists already"))
                .hint("choose another name, or add --replace"));
        }
        objects.push(new);
        Ok(())
    })
    .await
}

/// Runs [`SecretStore::remove`] on the cluster of the store.
pub(crate) async fn remove(
    cluster: &Cluster<'_>,
    ssh: &SshOptions,
    kind: ObjectKind,
    names: &[String],
) -> Result<Vec<Result<(), Failure>>, Failure> {
    let usage = Usage::read(cluster, ssh).await?;
    let mut results = Vec::new();
    change(cluster, ssh, false, |objects| {
        let mut unused = Vec::new();
        for name in names {
            let key = StoredObject::find(objects, kind, name)?.key();
            let result = usage.require_unused(&key);
            if result.is_ok() {
                unused.push(key);
            }
            results.push(result);
        }
        objects.retain(|object| !unused.contains(&object.key()));
        Ok(())
    })
    .await?;
    Ok(results)
}

/// Runs [`SecretStore::supply`] on the cluster of the store.
pub(crate) async fn supply(
    cluster: &Cluster<'_>,
    ssh: &SshOptions,
    input: &mut Input,
    is_dry_run: bool,
) -> Result<(), Failure> {
    let objects = read(cluster, ssh, !is_dry_run).await?;
    let Input { stack, sources, .. } = input;
    stack.startup.supply_externals(|kind, name| {
        let key = StoreKey::new(kind, name);
        sources.stored.insert(key.placeholder(), StoredObject::value(&objects, &key)?);
        cluster.output.answer(&format!("{}: take {key} from the store", stack.project));
        Some(key.placeholder())
    });
    Ok(())
}

/// Reads the store through the fleet of any project. It takes no lock, so another command may
/// replace the file meanwhile.
pub(super) async fn current(
    cluster: &Cluster<'_>,
    fleet: &Fleet,
) -> Result<Option<(ReleaseId, Manifest)>, Failure> {
    fleet.await_records(cluster).await;
    let current_id = async || {
        let state = cluster.retry(|| cluster.agent.project(Project::STORE)).await;
        state.map(|mut state| state.releases.pop())
    };
    let mut rereads = 0;
    while let Some(id) = current_id().await? {
        match load(ReleaseStore(fleet), &id).await {
            Ok(manifest) => return Ok(Some((id, manifest))),
            Err(_) if rereads < MAX_REREADS && current_id().await?.as_ref() != Some(&id) => {
                rereads += 1
            }
            Err(failure) => return Err(failure),
        }
    }
    Ok(None)
}

/// Writes the new file, then the record, and then deletes the old file.
async fn change(
    cluster: &Cluster<'_>,
    ssh: &SshOptions,
    discards_lost: bool,
    edit: impl FnOnce(&mut Vec<StoredObject>) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let output = cluster.output;
    let fleet = connect(cluster, ssh).await?;
    fleet.require(|_| true, Output(&|_, _| ()))?;
    if fleet.hosts.is_empty() {
        return Err(Failure::new("all managers are skipped").hint("omit --skip-host"));
    }
    let message = "cannot lock the store of secrets and configs";
    fleet.lock().await.map_err(|cause| Failure { message: message.into(), ..cause })?;
    let store = ReleaseStore(&fleet);
    let state = fleet.records(cluster).await?;
    let mut manifest = Manifest::default();
    let mut parent = None;
    if let Some(id) = state.releases.last() {
        match load(store, id).await {
            Ok(old) => {
                manifest = old;
                parent = Some(id);
            }
            Err(_) if discards_lost => manifest.number = id.number,
            Err(failure) => return Err(failure),
        }
    }
    let ids_before = Vec::from_iter(manifest.objects.iter().map(|object| object.id.clone()));
    edit(&mut manifest.objects)?;
    // A new file would outdate the copy of a manager that is down.
    if manifest.objects.iter().map(|object| &object.id).eq(&ids_before) {
        if let Some(id) = parent {
            store.replicate(id, output).await;
            delete_ancestors(output, &fleet, id, &manifest.ancestors).await;
        }
        return Ok(());
    }
    if let Some(id) = parent {
        manifest.ancestors.insert(0, id.digest.clone());
        manifest.ancestors.truncate(MAX_ANCESTORS);
    }
    let ancestors = manifest.ancestors.clone();
    let cannot = failed("cannot save the secrets and configs".into(), "remove unused ones");
    let (new, file) = encode_next(manifest).map_err(cannot)?;
    store.add(&new, &file).await?;
    store.replicate(&new, output).await;
    let releases = vec![new.clone()];
    cluster
        .record_project(&Project { name: Project::STORE.into(), releases, ..Project::default() })
        .await?;
    cluster.settle().await?;
    delete_ancestors(output, &fleet, &new, &ancestors).await;
    let absent = store.absent_managers();
    if !absent.is_empty() {
        output.explain(&format!(
            "warning: the earlier secrets and configs stay on {}; run `overlayd secret ls` \
                     once all managers are reachable",
            some_of(&absent)
        ));
    }
    Ok(())
}

/// Deletes the files that `current` replaces. Any other one may have the only copy of a value.
async fn delete_ancestors(
    output: Output<'_>,
    fleet: &Fleet,
    current: &ReleaseId,
    ancestors: &[String],
) {
    let unrelated = RefCell::new(BTreeSet::new());
    let deleted = ReleaseStore(fleet).retain(|name| {
        let is_complete = name.len() == current.digest.len();
        let is_kept = is_complete && ancestors.iter().all(|old| old != name);
        if is_kept && name != current.digest {
            unrelated.borrow_mut().insert(escape_untrusted(name));
        }
        is_kept
    });
    if let Err(failure) = deleted.await {
        output.warn(&failure);
    }
    for name in unrelated.take() {
        let failure = Failure::new("a manager has secrets or configs that are not in effect")
            .because_of("a change was interrupted, or undone by a partition or a restore");
        output.warn(&failure.hint(format!(
            "repeat that change, and delete \
                 /var/lib/overlayd-shared/state/overlayd/*/.store/releases/{name} on the managers"
        )));
    }
}

/// The managers with a shared directory. The others count as unreachable.
async fn connect(cluster: &Cluster<'_>, ssh: &SshOptions) -> Result<Fleet, Failure> {
    let mut fleet = Fleet::connect_managers(cluster, ssh).await?;
    for host in fleet.hosts.extract_if(.., |host| !host.shares_state()) {
        let failure = Failure::new(format!("{} cannot use the shared directory", host.login()))
            .hint("check that the agent there runs");
        fleet.unusable.insert(host.name.clone(), failure);
    }
    Ok(fleet)
}

async fn load(store: ReleaseStore<'_>, id: &ReleaseId) -> Result<Manifest, Failure> {
    store.manifest_of(Project::STORE, id).await.map_err(|cause| {
        let message = "no reachable manager has the current secrets and configs".into();
        Failure { message, ..cause }.hint(
            "bring back a manager that has them, or deploy with --secrets-dir; if they are lost, \
             start again with `overlayd secret create --discard-lost`",
        )
    })
}

fn encode_next(mut manifest: Manifest) -> std::io::Result<(ReleaseId, Vec<u8>)> {
    manifest.number = manifest.number.saturating_add(1);
    manifest.salt = random_hex::<16>()?;
    let (id, file) = Release { manifest, ..Release::default() }.encode()?;
    if file.len() > MAX_BYTES {
        return Err(std::io::Error::other(format!("they would exceed {} MiB", MAX_BYTES >> 20)));
    }
    Ok((id, file))
}
