//! `allow_to` during a rolling update and a rollback.

use anyhow::{Result, ensure};
use integration::{Internet, Lab, eventually};

use super::fleet::{Fleet, RUN};

/// The second version becomes healthy only when the test creates a file.
const STACK: &str = r#"
services:
  web:
    <<: *server
    environment: {PAGE: VERSION}
    healthcheck: {test: 'test VERSION = first -o -e /tmp/go', interval: 500ms, retries: 600}
    deploy: {update_config: {monitor: 100ms}}
    x-overlayd: {allow_to: ["VERSION.test:80"]}
"#;

pub(super) fn update(lab: &Lab) -> Result<()> {
    let records = "first.test A 203.0.113.1\nsecond.test A 203.0.113.2\nbroken.test A 203.0.113.3";
    let _internet = Internet::start(lab, records)?;
    let fleet = Fleet::start(lab)?;
    let stack = |version| STACK.replace("VERSION", version);
    let reaches = |containers, expected: &str| {
        let script = "for it in first second broken; do curl -so /dev/null -m 5 $it.test && echo $it; done; :";
        eventually(&format!("the newest container reaches {expected}"), RUN, || {
            fleet.has("web", &[containers])?;
            let found = fleet.exec(1, "web", script)?;
            ensure!(found.split_whitespace().eq(expected.split(' ')), "{found}");
            Ok(())
        })
    };
    fleet.up(&stack("first"))?.ok()?;
    reaches(1, "first")?;
    let update = fleet.spawn_up(&stack("second"))?;
    reaches(2, "first second")?;
    fleet.exec(1, "web", ": >/tmp/go")?;
    update.wait(RUN)?.ok()?;
    reaches(1, "second")?;
    ensure!(fleet.up(&stack("broken"))?.ok().is_err(), "a version that exits was deployed");
    reaches(1, "second")
}
