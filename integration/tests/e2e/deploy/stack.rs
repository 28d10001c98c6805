//! `overlayd stack`, and the commands that work on a deployed project without its files.

mod access;
mod addresses;
mod clustered_guide;
mod data;
mod database_guide;
mod dead_host;
mod diagnostics;
mod files;
mod from_swarm;
mod hints;
mod host_name;
mod images;
mod jobs;
mod known_data;
mod learning;
mod listings;
mod logs;
mod names;
mod networks;
mod new_subnet;
mod one_offs;
mod oracle;
mod placement;
mod releases;
mod restart;
mod restrictions;
mod runs;
mod scripts;
mod swarm_api;
mod swarm_data;
mod swarm_guide;
mod swarm_return;
mod team;
mod under_load;
mod volumes;

use anyhow::Result;
use integration::{Finished, Scenario};

use super::fleet::Fleet;
use crate::services::write;

/// The start of a Swarm file. `server` answers on port 80 with `$PAGE`.
const HEADER: &str = r#"
version: "3.9"
x-quick: &quick {update_config: {monitor: 100ms}}
x-idle: &idle
  image: image
  stop_signal: SIGKILL
  command: [sleep, '3600']
  deploy: *quick
x-server: &server
  <<: *idle
  command:
    - sh
    - -c
    - |
      echo "serving $$PAGE"
      echo "$$PAGE" >/tmp/index.html
      exec httpd -f -p 80 -h /tmp
  healthcheck: {test: "busybox wget -qO- http://127.0.0.1/", interval: 2s, retries: 300}
"#;

/// Deploys `stack.yml`. No registry has the lab's images.
const DEPLOY: [&str; 6] = ["stack", "deploy", "--resolve-image", "never", "-c", "stack.yml"];

pub(super) fn scenarios() -> Vec<Scenario> {
    let modules: &[fn() -> Vec<Scenario>] = &[
        access::scenarios,
        addresses::scenarios,
        clustered_guide::scenarios,
        data::scenarios,
        database_guide::scenarios,
        dead_host::scenarios,
        diagnostics::scenarios,
        from_swarm::scenarios,
        hints::scenarios,
        host_name::scenarios,
        images::scenarios,
        files::scenarios,
        oracle::scenarios,
        jobs::scenarios,
        known_data::scenarios,
        learning::scenarios,
        listings::scenarios,
        logs::scenarios,
        names::scenarios,
        networks::scenarios,
        new_subnet::scenarios,
        placement::scenarios,
        releases::scenarios,
        restart::scenarios,
        restrictions::scenarios,
        runs::scenarios,
        one_offs::scenarios,
        scripts::scenarios,
        swarm_data::scenarios,
        swarm_guide::scenarios,
        swarm_return::scenarios,
        swarm_api::scenarios,
        team::scenarios,
        under_load::scenarios,
        volumes::scenarios,
    ];
    modules.iter().flat_map(|scenarios| scenarios()).collect()
}

impl Fleet<'_> {
    /// Writes [`HEADER`] and `stack` to `stack.yml` on host 1, and deploys it as `shop`.
    fn stack_deploy(&self, stack: &str, flags: &[&str]) -> Result<Finished> {
        write(self.lab.host(1), "stack.yml", &format!("{HEADER}{stack}"))?;
        self.overlayd(1, &[&DEPLOY, flags, &["shop"]].concat())
    }
}
