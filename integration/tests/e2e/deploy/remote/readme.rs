//! The README's quick start, in the order shown, from a laptop to two bare hosts.

use anyhow::Result;
use integration::recipes::read_page;
use integration::{BareHost, Feature, Lab, Laptop, Scenario, eventually};

use super::{full, make_release};
use crate::docker::TIMEOUT;
use crate::transcript::{IMPORT_IMAGES, steps};

pub(super) fn scenarios() -> Vec<Scenario> {
    let needs = [Feature::SERVICES, &[Feature::Docker, Feature::Ssh]].concat();
    vec![full("the_readme_serves_a_site_without_a_warning", 2, follow).needs(&needs)]
}

fn follow(lab: &Lab) -> Result<()> {
    let hosts = BareHost::start_all(lab)?;
    let laptop = Laptop::new(lab)?;
    make_release(lab, &laptop)?;
    laptop.allow(lab.host(2))?;
    // The laptop's firewall otherwise passes only SSH.
    lab.fabric().exec(&["nft", "insert rule ip laptop firewall tcp dport 8080 accept"])?;
    for host in &hosts {
        host.sh(IMPORT_IMAGES)?;
    }

    // Each command has its own shell, so each repeats the earlier exports.
    let mut variables = "unset OVERLAYD_HOST".to_owned();
    for step in steps(&read_page("README.md")?)? {
        let script = format!("{variables}\n{}", step.command);
        step.run(|| laptop.sh(&script))?;
        if step.command.starts_with("export ") {
            variables = script;
        }
    }
    eventually("the cluster has no warning", TIMEOUT, || {
        laptop.overlayd(&["status", "--check"])?.ok().map(drop)
    })
}
