//! The real Traefik in a container, reading a network's discovery socket.

use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::docker::Engine;
use crate::eventually::eventually;
use crate::features::traefik_binary;
use crate::namespace::Namespace;

/// A running Traefik. Needs [`crate::Feature::Traefik`].
#[derive(Debug)]
pub struct Traefik {
    namespace: Namespace,
}

impl Traefik {
    /// The definition of a Compose service, on one line, that publishes Traefik on port 80. It runs
    /// as an unprivileged user. The binary is mounted, because Docker would copy an image of its
    /// size for each container.
    ///
    /// # Errors
    /// Traefik is not installed.
    pub fn compose_service(network: &str) -> Result<String> {
        let service = json!({
            "image": "image",
            "user": "65534",
            "ports": ["80:8000"],
            "volumes": [
                format!("{}:/traefik:ro", traefik_binary()?.display()),
                format!("${{OVERLAYD_RUN_DIR}}/discovery/{network}:/discovery:ro"),
            ],
            "command": [
                "/traefik",
                "--global.checknewversion=false",
                "--global.sendanonymoususage=false",
                "--api.insecure",
                "--entrypoints.web.address=:8000",
                "--providers.docker.endpoint=unix:///discovery/docker.sock",
            ],
        });
        Ok(service.to_string())
    }

    /// Finds a running container of [`Traefik::compose_service`].
    ///
    /// # Errors
    /// The container does not exist.
    pub fn in_container(engine: &Engine<'_>, container: &str) -> Result<Self> {
        Ok(Self { namespace: engine.namespace(container)? })
    }

    /// Waits until a router is enabled and balances over `count` servers.
    ///
    /// # Errors
    /// The wait times out.
    pub fn has_servers(&self, router: &str, count: usize) -> Result<()> {
        eventually(&format!("router {router} has {count} servers"), TIMEOUT, || {
            let all = self.configuration()?;
            let router = &all["routers"][format!("{router}@docker")];
            let service = format!("{}@docker", router["service"].as_str().unwrap_or_default());
            let servers = all["services"][service]["loadBalancer"]["servers"].as_array();
            ensure!(router["status"] == "enabled" && servers.map(Vec::len) == Some(count), "{all}");
            Ok(())
        })
    }

    /// Waits until a router does not exist.
    ///
    /// # Errors
    /// The wait times out.
    pub fn has_no_router(&self, router: &str) -> Result<()> {
        eventually(&format!("there is no router {router}"), TIMEOUT, || {
            let all = self.configuration()?;
            ensure!(all["routers"][format!("{router}@docker")].is_null(), "{all}");
            Ok(())
        })
    }

    fn configuration(&self) -> Result<Value> {
        let curl = ["curl", "-sSf", "-m", "10", "http://127.0.0.1:8080/api/rawdata"];
        Ok(serde_json::from_str(&self.namespace.exec(&curl)?)?)
    }
}

const TIMEOUT: Duration = Duration::from_secs(30);
