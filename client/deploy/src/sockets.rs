//! Gives the programs that read Swarm's API a read-only discovery socket in place of Docker's.
//!
//! The replacement is not part of a service's version, unless `x-overlayd.docker_socket` states it.
//! A container that has Docker's socket therefore stays until its service changes.

pub(crate) mod caddy;
mod command_line;
pub(crate) mod mount;
pub(crate) mod programs;
#[cfg(test)]
mod tests;
mod traefik;
pub(crate) mod usage;

use std::collections::BTreeMap;

use api::error::{Failure, escape_untrusted};
use compose::DockerSocket;
use types::swarm_api::{MOUNTED_SOCKET, SWARM_SOCKET};

use self::caddy::KnownNetwork;
use self::usage::Usage;
use crate::model::socket::STATED_LABEL;
use crate::model::{Container, Service};

const STATE_SWARM: &str = "set `x-overlayd: {docker_socket: swarm}`";
const JOIN_NETWORK: &str = "attach it to the overlay network of its sites";
const KEEP_DOCKERS: &str = "to keep Docker's socket, set `x-overlayd: {docker_socket: host}`";
const FINDS_NOTHING: &str = "its program would find none of overlayd's services on Docker's socket";

/// What decides a sealed service's socket.
pub(crate) struct SocketContext<'a> {
    pub(crate) service: &'a Service,
    pub(crate) usage: Usage,
    /// The service's existing containers.
    pub(crate) containers: Vec<&'a Container>,
    /// Whether any service of the project states `docker_socket`.
    pub(crate) project_states_key: bool,
    /// The service of the project at whose name the program expects Docker's API.
    pub(crate) proxy: Option<&'a str>,
    /// Whether the service comes from a saved release, which cannot be corrected.
    pub(crate) is_replay: bool,
    /// The networks by name. Only caddy-docker-proxy's socket depends on them.
    pub(crate) networks: BTreeMap<String, KnownNetwork>,
    /// Whether a host may still run 0.5.0. It is determined only for caddy-docker-proxy.
    pub(crate) has_old_hosts: bool,
    /// The result of [`caddy::unserved_label`] for the stack.
    pub(crate) unserved_label: Option<(String, String)>,
}

/// The socket of a service's new containers.
#[derive(Debug, Default)]
pub(crate) struct Choice {
    /// The directory of the discovery socket, or `None` to leave the mounts as they are.
    pub(crate) socket: Option<String>,
    pub(crate) notice: Option<String>,
}

impl Choice {
    fn unchanged(notice: impl Into<String>) -> Self {
        Self { socket: None, notice: Some(notice.into()) }
    }

    fn replaced(socket: &str, notice: Option<&str>) -> Self {
        Self { socket: Some(socket.to_owned()), notice: notice.map(str::to_owned) }
    }
}

impl SocketContext<'_> {
    pub(crate) fn choose(&self) -> Result<Choice, Failure> {
        if let Some(stated) = &self.service.deploy.docker_socket {
            return self
                .stated(stated)
                .map_err(|failure| failure.within("`x-overlayd.docker_socket`"));
        }
        let recognised = self.recognised();
        if self.usage == Usage::Caddy
            && let Some(socket) = &recognised.socket
        {
            if let Some(kept) = self.keep_caddys_network()? {
                return Ok(kept);
            }
            if let Some(kept) = self.keep_caddys_host(socket)? {
                return Ok(kept);
            }
            self.require(self.check_caddy(socket))?;
        }
        let Some(socket) = &recognised.socket else {
            let Some(socket) = self.inherited() else {
                self.blindness().map_or(Ok(()), |failure| self.refuse_if_changed(failure))?;
                return Ok(recognised);
            };
            mount::check(self.service)?;
            return Ok(Choice::replaced(socket, None));
        };
        if self.containers.iter().any(|old| old.label(MOUNTED_SOCKET).is_some()) {
            mount::check(self.service)?;
            return Ok(recognised);
        }
        let kept = "keeps Docker's socket, which does not show overlayd's services";
        if let Err(obstacle) = mount::check(self.service) {
            let hint = obstacle.hint.unwrap_or_default();
            let failure = Failure::new(FINDS_NOTHING).because_of(&obstacle.message);
            self.refuse_if_changed(failure.hint(format!("{hint}; {KEEP_DOCKERS}")))?;
            return Ok(Choice::unchanged(format!("{kept}: {}; {hint}", obstacle.message)));
        }
        if self.containers.iter().any(|old| self.is_current(old)) {
            let value = socket.trim_start_matches('@');
            return Ok(Choice::unchanged(format!(
                "{kept}, until the service changes; to replace it now, set `x-overlayd: \
                 {{docker_socket: {value}}}`"
            )));
        }
        Ok(recognised)
    }

    /// Why a program whose socket is not replaced is known to find no services.
    fn blindness(&self) -> Option<Failure> {
        let hint = match self.usage {
            Usage::Caddy if mount::has_docker_socket(self.service) => {
                format!("{JOIN_NETWORK}; {KEEP_DOCKERS}")
            }
            Usage::SwarmOverTcp if !self.project_states_key => {
                format!("{STATE_SWARM} on {}, or `host` to keep Docker's socket", self.proxy?)
            }
            _ => return None,
        };
        Some(Failure::new(FINDS_NOTHING).hint(hint))
    }

    /// Returns `failure`, unless the service runs in this form already or comes from a release.
    fn refuse_if_changed(&self, failure: Failure) -> Result<(), Failure> {
        let is_deployed = self.containers.iter().any(|old| self.is_current(old));
        if is_deployed || self.is_replay { Ok(()) } else { Err(failure) }
    }

    /// Refuses a service that fails a `check`, as [`Self::refuse_if_changed`] does.
    fn require(&self, check: Result<(), Failure>) -> Result<(), Failure> {
        check.or_else(|failure| self.refuse_if_changed(failure))
    }

    /// A Caddy that has outgrown a network's socket may still serve containers that only that socket
    /// shows, so its file must decide.
    fn keep_caddys_network(&self) -> Result<Option<Choice>, Failure> {
        let has_outgrown =
            |socket: &&str| *socket != SWARM_SOCKET && caddy::only_network(self.service).is_none();
        let Some(network) = self.inherited().filter(has_outgrown) else { return Ok(None) };
        let problem = format!("its socket shows only network {network}");
        let remedy = format!(
            "{STATE_SWARM} for the Swarm stacks on all networks, or `docker_socket: {network}` to \
             keep that network's other containers"
        );
        self.refuse_if_changed(Failure::new(&problem).hint(&remedy))?;
        Ok(Some(Choice::replaced(network, Some(&format!("{problem}; {remedy}")))))
    }

    /// A Caddy with Docker's socket may serve containers that the Swarm socket lacks, so its file
    /// must decide.
    fn keep_caddys_host(&self, socket: &str) -> Result<Option<Choice>, Failure> {
        let has_dockers = |old: &&Container| {
            old.label(MOUNTED_SOCKET).is_none() && old.label(STATED_LABEL).is_none()
        };
        if socket != SWARM_SOCKET
            || self.containers.is_empty()
            || !self.containers.iter().all(has_dockers)
        {
            return Ok(None);
        }
        let problem = "it has Docker's socket, which shows only its host's containers";
        let remedy = format!(
            "{STATE_SWARM} for the Swarm stacks on all hosts, or `docker_socket: host` to keep the \
             containers of Compose and `docker run`"
        );
        self.refuse_if_changed(Failure::new(problem).hint(&remedy))?;
        Ok(Some(Choice::unchanged(format!("{problem}; {remedy}"))))
    }

    /// Refuses the settings and labels of caddy-docker-proxy that `socket` cannot serve.
    fn check_caddy(&self, socket: &str) -> Result<(), Failure> {
        caddy::check_prefix(self.service, &self.networks)?;
        if socket != SWARM_SOCKET {
            return caddy::check_network(self.service, socket, &self.networks);
        }
        if self.has_old_hosts {
            caddy::check_old_hosts(self.service)?;
        }
        let Some((service, label)) = &self.unserved_label else { return Ok(()) };
        let label = escape_untrusted(label);
        Err(Failure::new(format!("Caddy could not evaluate label {label} of service {service}"))
            .because_of("the Swarm socket shows no image and no ports of a container")
            .hint("write the value into the label"))
    }

    /// The socket that an earlier run has recognised, unless the service is known to need Docker's
    /// now. A configuration that cannot be read today is no reason to hand that one out.
    fn inherited(&self) -> Option<&str> {
        let is_undecided = matches!(self.usage, Usage::Unknown | Usage::Caddy)
            && mount::has_docker_socket(self.service);
        let precedents = self.containers.iter().filter(|old| {
            self.is_current(old) || is_undecided && old.label(STATED_LABEL).is_none()
        });
        precedents
            .filter_map(|old| old.label(MOUNTED_SOCKET))
            .find(|name| *name == SWARM_SOCKET || self.service.overlay_networks.contains(*name))
    }

    fn is_current(&self, container: &Container) -> bool {
        container.version.as_ref() == Some(&self.service.version)
    }

    fn stated(&self, stated: &DockerSocket) -> Result<Choice, Failure> {
        let socket = match stated {
            DockerSocket::Host => return Ok(Choice::default()),
            DockerSocket::Swarm => SWARM_SOCKET,
            DockerSocket::Network(_) if self.usage == Usage::SwarmAndContainers => {
                return Err(Failure::new("the program would find each service twice")
                    .because_of("it reads both the services and the containers of the network")
                    .hint("use `docker_socket: swarm`, or turn one of its providers off"));
            }
            DockerSocket::Network(network) => self.network(network)?,
        };
        mount::check(self.service)?;
        if self.usage == Usage::Caddy {
            self.require(self.check_caddy(socket))?;
        }
        let hidden = "its network's socket hides all but the proxy labels and `discovery_labels`; add \
            those that its clients filter by, or a negative filter matches everything";
        let may_miss_labels = socket != SWARM_SOCKET && self.usage != Usage::Caddy;
        Ok(Choice::replaced(socket, may_miss_labels.then_some(hidden)))
    }

    /// The name of the service's network with this key or name.
    fn network(&self, given: &str) -> Result<&str, Failure> {
        let definitions = self.service.network_definitions();
        let name = definitions.get(given).and_then(|network| network.name).unwrap_or(given);
        self.service.overlay_networks.get(name).map(String::as_str).ok_or_else(|| {
            Failure::new(format!(
                "the service is on no overlay network {}",
                escape_untrusted(given)
            ))
            .hint("use `swarm`, `host`, or one of the service's networks")
        })
    }

    /// The choice for a new service that does not state the key.
    fn recognised(&self) -> Choice {
        match self.usage {
            Usage::Writes(advice) => Choice::unchanged(format!(
                "its program writes to Swarm's API, and cannot manage overlayd's services; {advice}"
            )),
            Usage::SwarmOverTcp if !self.project_states_key => Choice::unchanged(format!(
                "reads Swarm's API through a socket proxy; unless another stack has done so, \
                 {STATE_SWARM} on the proxy's service"
            )),
            Usage::Containers | Usage::SwarmOverTcp => Choice::default(),
            _ if !mount::has_docker_socket(self.service) => Choice::default(),
            Usage::Swarm => Choice::replaced(SWARM_SOCKET, None),
            Usage::SwarmAndContainers => Choice::replaced(
                SWARM_SOCKET,
                Some(
                    "also reads Docker's containers, of which the discovery socket lists only those \
                     of Swarm stacks, without their exposed ports; deploy any others as a stack, \
                     and state their ports in labels",
                ),
            ),
            Usage::ProbablySwarm => Choice::replaced(
                SWARM_SOCKET,
                Some(
                    "Traefik's configuration was not found, and its `deploy.labels` suggest the \
                     Swarm provider; to keep Docker's socket, set `x-overlayd: {docker_socket: host}`",
                ),
            ),
            Usage::Caddy if self.service.overlay_networks.is_empty() => {
                Choice::unchanged(format!("finds no services on Docker's socket; {JOIN_NETWORK}"))
            }
            Usage::Caddy => match caddy::only_network(self.service) {
                Some(network) => Choice::replaced(
                    network,
                    Some(
                        "reads its network's services and containers on all hosts, and no Swarm \
                         configs",
                    ),
                ),
                None => Choice::replaced(
                    SWARM_SOCKET,
                    Some(
                        "reads the services of Swarm stacks, and no other containers or Swarm configs",
                    ),
                ),
            },
            Usage::Unknown => Choice::unchanged(format!(
                "mounts Docker's socket, which shows only its host's containers; if its program \
                 reads Swarm's services, tasks or nodes, {STATE_SWARM}"
            )),
        }
    }
}
