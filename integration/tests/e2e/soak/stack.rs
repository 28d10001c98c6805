//! The stack `shop` and its releases. Each has a new image, which no registry has.

use std::fs;

use anyhow::Result;
use integration::{Finished, traefik_binary};

use super::cluster::{Cluster, DEPLOYING_HOST};
use crate::machine::{share, shared};

pub(super) struct Stack {
    /// The version that clients should see.
    version: u32,
    /// The version of the newest image.
    built: u32,
}

impl Stack {
    pub(super) fn create(cluster: &Cluster<'_>) -> Result<Self> {
        share(cluster.lab, &traefik_binary()?, "traefik")?;
        fs::write(shared(cluster.lab).join("app.py"), include_str!("app.py"))?;
        fs::write(shared(cluster.lab).join("images.sh"), include_str!("images.sh"))?;
        let mut stack = Self { version: 0, built: 0 };
        stack.update(cluster)?;
        Ok(stack)
    }

    pub(super) fn version(&self) -> u32 {
        self.version
    }

    pub(super) fn update(&mut self, cluster: &Cluster<'_>) -> Result<()> {
        self.deploy(cluster, "web")?.ok()?;
        self.version = self.built;
        Ok(())
    }

    /// Deploys a web service that listens but fails every request, including its health check.
    pub(super) fn deploy_bad_release(&mut self, cluster: &Cluster<'_>) -> Result<()> {
        self.deploy(cluster, "broken-web")?.explains(1, &["unhealthy"])
    }

    /// Updates first, because a prune deletes the images of earlier releases.
    pub(super) fn update_and_roll_back(&mut self, cluster: &Cluster<'_>) -> Result<()> {
        self.deploy(cluster, "web")?.ok()?;
        cluster.overlayd(&["stack", "rollback", "shop"])?.ok().map(drop)
    }

    fn deploy(&mut self, cluster: &Cluster<'_>, web_role: &str) -> Result<Finished> {
        self.built += 1;
        cluster.sh(DEPLOYING_HOST, &format!("sh /mnt/images.sh {}", self.built))?;
        let file = include_str!("stack.yml")
            .replace("${VERSION}", &self.built.to_string())
            .replace("${WEB_ROLE}", web_role);
        cluster.laptop.write("stack.yml", &file)?;
        cluster.overlayd(&["stack", "deploy", "--resolve-image=never", "-c", "stack.yml", "shop"])
    }
}
