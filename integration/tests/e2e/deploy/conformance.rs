//! Runs with real Docker the steps that the deployer's fault model runs too.

#[path = "../../../../client/deploy/src/simulation/conformance/script.rs"]
mod script;

use anyhow::{Result, ensure};
use integration::Lab;
use serde_json::Value;

use super::fleet::Fleet;
use crate::services::write;

pub(super) fn same_results_as_the_model(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    for (number, step) in script::steps().into_iter().enumerate() {
        write(lab.host(1), "compose.yaml", &format!("{:#}", step.file))?;
        if step.command == "prune" {
            for engine in &fleet.engines {
                engine.docker(&["container", "prune", "--force"])?;
            }
        } else {
            let finished = fleet.overlayd(1, &[&step.command])?;
            if step.exit == 0 { finished.ok() } else { finished.fails(step.exit) }?;
        }
        let mut inspected = Vec::new();
        for (host, engine) in ["h1", "h2"].into_iter().zip(&fleet.engines) {
            for id in engine.docker(&["ps", "--all", "--quiet"])?.lines() {
                let json = engine.docker(&["inspect", "--format", "{{json .}}", id])?;
                inspected.push((host, serde_json::from_str::<Value>(&json)?));
            }
        }
        let rows = script::rows(inspected.into_iter());
        ensure!(rows == step.rows, "after step {number}: {rows:#?}");
    }
    Ok(())
}
