//! A second project, whose services have no replicas, and run only as tasks.

use std::rc::Rc;

use serde_json::json;

use crate::simulation::project::File;
use crate::simulation::stacks::{replicas, service};

pub(super) const PROJECT: &str = "tools";
/// It reads the volume of the first project's `db`.
pub(super) const BACKUP: &str = "backup";
/// It has a volume that only its tasks write to.
pub(super) const ARCHIVE: &str = "archive";
pub(super) const SERVICES: [&str; 2] = [BACKUP, ARCHIVE];

pub(super) fn file() -> Rc<File> {
    let volumes = json!({BACKUP: {"name": "shop_db", "external": true}, ARCHIVE: {}});
    let mut file = json!({"volumes": volumes});
    for key in SERVICES {
        let mount =
            json!({"type": "volume", "source": key, "target": "/data", "read_only": key == BACKUP});
        let settings = json!({"volumes": [mount], "network_mode": "none", "deploy": replicas(0)});
        file["services"][key] = service("server", settings);
    }
    File::for_project(PROJECT, file)
}
