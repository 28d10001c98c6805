//! Which services mount the stored secrets and configs.

use std::collections::{BTreeMap, BTreeSet};

use api::error::{Failure, escape_untrusted};
use api::text::some_of;
use api::types::Project;

use super::connect;
use crate::host::SshOptions;
use crate::model::{ServiceName, StoreKey};
use crate::output::caused;
use crate::run::cluster::Cluster;
use crate::run::store::ReleaseStore;

/// The full names of the services that use each [`StoreKey`].
#[derive(Default)]
pub(super) struct Usage(BTreeMap<String, BTreeSet<String>>);

impl Usage {
    /// The records cover unsaved and unfinished deployments, from protocol level 7. The current
    /// releases cover the other ones.
    pub(super) async fn read(cluster: &Cluster<'_>, ssh: &SshOptions) -> Result<Self, Failure> {
        let fleet = connect(cluster, ssh).await?;
        fleet.await_records(cluster).await;
        let mut usage = Self::default();
        for record in cluster.agent.deployments().await? {
            for key in &record.stored_values {
                usage.add(key, &record.project, &record.service);
            }
        }
        for Project { name, releases, .. } in cluster.agent.projects().await? {
            let Some(id) = releases.last() else { continue };
            let manifest = ReleaseStore(&fleet).manifest_of(&name, id).await.map_err(|cause| {
                let message = format!("cannot check which secrets and configs {name} uses");
                caused(message, cause).hint("deploy that stack again, or run `overlayd stack rm`")
            })?;
            for (key, services) in manifest.stored_values() {
                services.iter().for_each(|service| usage.add(key.as_str(), &name, service));
            }
        }
        Ok(usage)
    }

    pub(super) fn require_unused(&self, key: &StoreKey) -> Result<(), Failure> {
        let Some(users) = self.0.get(key.as_str()) else { return Ok(()) };
        let users = some_of(&Vec::from_iter(users));
        Err(Failure::new(format!("{key} is in use by {users}"))
            .hint("deploy without it first; or change its value with `create --replace`"))
    }

    fn add(&mut self, key: &str, project: &str, service: &str) {
        let name = format!("{project}_{}", &*ServiceName::new(service));
        self.0.entry(key.to_owned()).or_default().insert(escape_untrusted(&name));
    }
}
