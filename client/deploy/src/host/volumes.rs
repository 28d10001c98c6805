//! The volumes of a host, and the containers that mount them. The output may come from an untrusted
//! worker.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use api::error::{Failure, escape_untrusted};
use inspection::{VolumeView, view};
use serde::Deserialize;
use serde_json::Value;

use super::Host;
use super::operation::HostOperation;
use super::script::strings;

/// The start of the names of the containers that copy volumes.
pub(crate) const HELPER_PREFIX: &str = "overlayd-move-";

/// A volume of any project.
pub(crate) struct ListedVolume {
    /// The project that created it, or "".
    pub(crate) project: String,
    pub(crate) users: Vec<VolumeUser>,
}

/// A container in any state. Its project and service are empty unless Compose created it.
#[derive(Clone, Deserialize)]
pub(crate) struct VolumeUser {
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) project: String,
    pub(crate) service: String,
}

/// A line of [`HostOperation::ListVolumes`].
#[derive(Deserialize)]
enum Line {
    Volume {
        name: String,
        project: String,
    },
    Container {
        mounts: String,
        #[serde(flatten)]
        user: VolumeUser,
    },
}

impl Host {
    /// All volumes, by name.
    pub(crate) async fn volumes(&self) -> Result<BTreeMap<String, ListedVolume>, Failure> {
        let output = self.shell.query(&HostOperation::ListVolumes).await;
        output.and_then(|output| parse(&output)).map_err(self.cannot("list volumes"))
    }

    /// Those of the named volumes that exist.
    pub(crate) async fn inspect_volumes(
        &self,
        names: &BTreeSet<String>,
    ) -> io::Result<Vec<VolumeView>> {
        if names.is_empty() {
            return Ok(Vec::new());
        }
        let inspect = HostOperation::InspectVolumes { names: strings(names) };
        let volumes: Vec<Value> = serde_json::from_str(&self.shell.query(&inspect).await?)?;
        Ok(volumes.iter().map(view).collect())
    }
}

fn parse(output: &str) -> io::Result<BTreeMap<String, ListedVolume>> {
    let mut volumes = BTreeMap::new();
    for line in output.lines() {
        match serde_json::from_str(line)? {
            Line::Volume { name, project } => {
                volumes.insert(
                    escape_untrusted(&name),
                    ListedVolume { project: escape_untrusted(&project), users: Vec::new() },
                );
            }
            Line::Container { user, .. }
                if user.name.starts_with(HELPER_PREFIX) && user.project.is_empty() => {}
            Line::Container { mounts, mut user } => {
                for text in [&mut user.id, &mut user.name, &mut user.project, &mut user.service] {
                    *text = escape_untrusted(text);
                }
                for name in BTreeSet::from_iter(mounts.split(',')) {
                    if let Some(volume) = volumes.get_mut(name) {
                        volume.users.push(user.clone());
                    }
                }
            }
        }
    }
    Ok(volumes)
}
