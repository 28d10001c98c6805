//! The model of the local agent's API.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::rc::Rc;
use std::time::Duration;

use api::client::ClientError;
use api::error::Failure;
use api::types::{
    ApplyAnswer, ApplyRequest, Backend, Change, DataMoves, Deployment, DockerDaemon, Done,
    DrainRequest, FailoverStatus, MoveRequest, Network, NetworkUpdate, Node, NodeLabelsRequest,
    Policy, Project, ProjectState, RemoveRequest, ReplicaAddressRequest, ReplicaAddresses,
    RunHistory, ServiceDetail, ServiceRequest, Standby, StandbyState, StandbyStatus, WaitRequest,
};
use async_trait::async_trait;
use codes::ErrorCode;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::docker::SHOP;
use super::faults::{Fault, Step};
use super::networks;
use super::state::{LAG, Records, Retained, Seen, State, pin, restrictions, stored};
use super::world::World;
use crate::agent::Agent;

const RESTART_TIME: Duration = Duration::from_secs(3);

type Answer<T> = Result<T, ClientError>;

impl World {
    /// Handles one request, unless a fault strikes.
    async fn request<T>(
        &self,
        step: String,
        handle: impl FnOnce(&mut State) -> Result<T, Failure>,
    ) -> Answer<T> {
        if self.agent_returns.get().is_some_and(|at| Instant::now() < at) {
            return Err(ClientError::NotRunning { socket: "api.sock".into() });
        }
        let is_write =
            !["list", "read", "wait", "settle"].iter().any(|verb| step.starts_with(verb));
        let fault =
            self.step(Step { name: format!("agent: {step}"), is_write, is_connected: true });
        match fault {
            Some(Fault::Error) => return Err(ClientError::Refused(Failure::new("a fault"))),
            Some(Fault::Hang) => pending().await,
            Some(Fault::Drop) => self.agent_returns.set(Some(Instant::now() + RESTART_TIME)),
            Some(Fault::Outage) => self.agent_returns.set(Some(Instant::now() + super::FOREVER)),
            _ => {}
        }
        let answer = self.act(handle);
        sleep(Duration::from_millis(2)).await;
        match fault {
            Some(Fault::LostReply | Fault::Drop | Fault::Outage) => {
                Err(ClientError::Broken { source: "a fault".into() })
            }
            _ => answer.map_err(ClientError::Refused),
        }
    }

    /// Responds once every host knows what is true now.
    async fn converge<T>(&self, step: &str, answer: T) -> Answer<T> {
        self.request(step.into(), |_| Ok(())).await?;
        sleep(LAG).await;
        Ok(answer)
    }
}

#[async_trait(?Send)]
impl Agent for World {
    async fn nodes(&self) -> Answer<Vec<Node>> {
        self.request("list the nodes".into(), |state| {
            let nodes = state.hosts.keys().map(|name| {
                let role = if state.worker == Some(name) { "worker" } else { "manager" };
                let liveness = if state.down.contains(name) { state.down_liveness } else { "alive" };
                parse(json!({
                    "id": name, "name": name, "this": *name == state.local, "role": role,
                    "state": liveness, "address": format!("192.0.2.{}:7946", &name[1..]),
                    "drained": state.drained.contains(name), "admitted": "token", "level": state.level,
                    "labels": state.labels.get(*name).cloned().unwrap_or_default(),
                }))
            });
            Ok(nodes.collect())
        })
        .await
    }

    async fn label_node(&self, node: &str, request: &NodeLabelsRequest) -> Answer<Node> {
        self.request(format!("label {node}"), |state| {
            let labels = state.labels.entry(node.to_owned()).or_default();
            labels.retain(|key, _| !request.remove.contains(key));
            labels.extend(request.add.clone());
            Ok(())
        })
        .await?;
        Ok(self.nodes().await?.into_iter().find(|own| own.id == node).expect("a member"))
    }

    async fn level(&self) -> Answer<Option<u16>> {
        self.request("read the level".into(), |state| Ok(Some(state.level))).await
    }

    async fn networks(&self) -> Answer<Vec<Network>> {
        self.request("list the networks".into(), |state| {
            let stored = state.records().networks.values();
            Ok(stored.map(|network| networks::describe(network)).collect())
        })
        .await
    }

    async fn policies(&self) -> Answer<Vec<Policy>> {
        self.request("list the policies".into(), |state| {
            let has_users = |retained: &&Retained| {
                let mut containers = state.containers().map(|(_, container)| container);
                containers.any(|user| retained.selects(user) && user.is_active(Instant::now()))
            };
            let rows = state.records().retained.iter().filter(has_users).map(|retained| {
                let service = format!("shop_{}", retained.definition.name);
                parse(json!({"network": "", "from": "", "to": "", "ports": [], "retained_from": service}))
            });
            Ok(rows.chain(state.policies.iter().cloned()).collect())
        })
        .await
    }

    async fn deployments(&self) -> Answer<Vec<Deployment>> {
        self.request("list the deployments".into(), |state| {
            Ok(state.records().deployments.values().cloned().collect())
        })
        .await
    }

    async fn projects(&self) -> Answer<Vec<Project>> {
        self.request("list the projects".into(), |state| {
            let records = state.records();
            let all = records.other_projects.values().chain([&records.project]);
            let saved = all.filter(|project| !project.releases.is_empty());
            Ok(saved.filter(|project| project.name != Project::STORE).cloned().collect())
        })
        .await
    }

    async fn project(&self, name: &str) -> Answer<ProjectState> {
        self.request("read the project".into(), |state| {
            let history = Some(state.runs_of(name).clone());
            let records = state.records();
            let project = records.project_named(name).cloned().unwrap_or_default();
            let services = records.services.values().filter(|_| name == SHOP);
            let deployments = records.deployments.values().filter(|record| record.project == name);
            let moves =
                if name == SHOP { Some(&records.moves) } else { records.other_moves.get(name) };
            Ok(ProjectState {
                crashes: Default::default(),
                services: services.map(|service| (**service).clone()).collect(),
                deployments: deployments
                    .map(|record| state.with_task_reports(record.clone()))
                    .collect(),
                moves: moves.cloned().unwrap_or_default(),
                dialect: project.dialect,
                releases: project.releases,
                history,
            })
        })
        .await
    }

    async fn service(&self, name: &str) -> Answer<ServiceDetail> {
        self.request(format!("read {name}"), |state| {
            let (key, definition) = find(state, name)?;
            let ports = definition.ports.iter().map(|port| {
                json!({
                    "published": 80, "target": port.target, "count": 1, "protocol": port.protocol,
                    "mode": port.mode, "source_ip": port.source_ip, "nodes": [],
                })
            });
            let networks = definition.networks.keys();
            let networks = networks.map(|name| json!({"network": name, "vips": [], "aliases": []}));
            let service = parse(json!({
                "networks": Vec::from_iter(networks),
                "allow_from": definition.allow_from, "allow_to": definition.allow_to,
                "id": name, "name": name, "mode": definition.mode, "nodes": [],
                "select": [{"labels": {api::compose::SERVICE: key}}], "expose": [],
                "ports": Vec::from_iter(ports), "affinity": definition.affinity, "labels": {},
                "local_first": false, "drain_grace_ms": 0, "health": definition.health,
                "one_replica": definition.one_replica, "home": pin(state.records(), key),
                "backends": 0, "ready": 0, "state": "active", "revision": 1, "requested_by": state.local,
                "failover": failover_status(state, key), "weights": definition.weights,
            }));
            let serving = state.backends(key, state.local).iter().map(backend).collect();
            Ok(ServiceDetail { service, serving, not_held: Vec::new() })
        })
        .await
    }

    async fn apply(&self, request: &ApplyRequest) -> Answer<ApplyAnswer> {
        let step = if request.dry_run { "read the changes of the networks" } else { "apply" };
        self.request(step.into(), |state| {
            request.networks.iter().try_for_each(|network| networks::check(state, network))?;
            let plan = |network| networks::plan(state.records(), network);
            let mut changes = Vec::from_iter(request.networks.iter().filter_map(plan));
            if request.dry_run {
                return Ok(ApplyAnswer { changes, ..ApplyAnswer::default() });
            }
            state.write(|records| {
                if let Some(deployment) = request.deployment.as_deref() {
                    records.deployments.insert(deployment.service.clone(), deployment.clone());
                }
                for network in &request.networks {
                    let next = Rc::new(networks::applied(records, network));
                    records.networks.insert(network.name.clone(), next);
                }
                for next in &stored(&request.services) {
                    let before = records.services.insert(next.name.clone(), Rc::new(next.clone()));
                    if before.as_deref() != Some(next) {
                        retain(records, before.as_deref(), Some(next), &request.retain_for);
                        changes.push(change("service", &next.name));
                    }
                }
            });
            if request.prune && request.project == SHOP {
                let Records { networks, services, .. } = state.records();
                let is_used = |name: &String| {
                    request.networks.iter().any(|network| network.name == *name)
                        || services.values().any(|service| service.networks.contains_key(name))
                };
                let unused = networks.keys().filter(|name| !is_used(name)).cloned().collect();
                remove_networks(state, &unused)?;
                changes.extend(unused.iter().map(|name| change("network", name)));
            }
            Ok(ApplyAnswer { applied: true, changes, ..ApplyAnswer::default() })
        })
        .await
    }

    async fn remove(&self, request: &RemoveRequest) -> Answer<ApplyAnswer> {
        self.request(format!("remove {:?} {:?}", request.services, request.networks), |state| {
            remove_networks(state, &request.networks)?;
            state.write(|records| {
                for key in &request.services {
                    let before = records.services.remove(key);
                    retain(records, before.as_deref(), None, &BTreeMap::new());
                    records.pins.remove(key);
                }
            });
            Ok(ApplyAnswer { applied: true, ..ApplyAnswer::default() })
        })
        .await
    }

    async fn set_project(&self, project: &Project) -> Answer<Done> {
        self.request("record the project".into(), |state| {
            state.write(|records| match &*project.name {
                SHOP => records.project = project.clone(),
                other => _ = records.other_projects.insert(other.into(), project.clone()),
            });
            Ok(Done {})
        })
        .await
    }

    async fn set_moves(&self, name: &str, moves: &DataMoves) -> Answer<Done> {
        let step = if moves.pending.is_some() { "commit a move" } else { "mark volumes" };
        self.request(step.into(), |state| {
            state.write(|records| match name {
                SHOP => records.moves = moves.clone(),
                other => _ = records.other_moves.insert(other.into(), moves.clone()),
            });
            Ok(Done {})
        })
        .await
    }

    async fn set_runs(&self, name: &str, history: &RunHistory) -> Answer<RunHistory> {
        let step = match history.runs.last() {
            Some(run) => format!("record the run as {:?}", run.outcome),
            None => "delete the runs".into(),
        };
        self.request(step, |state| {
            assert!(history.runs.len() <= RunHistory::MAX_RUNS);
            let mut history = history.clone();
            if state.level < 7 {
                history.unfinished_moves.clear();
            }
            let known = state.runs_of(name);
            let is_written = history != *known || !history.unfinished_moves.is_empty();
            if history.revision == known.revision && is_written {
                *known = RunHistory { revision: history.revision + 1, ..history };
            }
            Ok(known.clone())
        })
        .await
    }

    async fn set_deployment(&self, deployment: &Deployment) -> Answer<Done> {
        let key = &deployment.service;
        self.request(format!("record {key}"), |state| {
            let mut stored = deployment.clone();
            if state.level < 7 {
                stored.outdated.clear();
            }
            state.write(|records| _ = records.deployments.insert(key.clone(), stored));
            Ok(Done {})
        })
        .await
    }

    async fn move_service(&self, name: &str, MoveRequest { node }: &MoveRequest) -> Answer<Done> {
        self.request(format!("pin {name} to {node}"), |state| {
            let (key, definition) = find(state, name)?;
            if !definition.one_replica {
                return Err(Failure::conflict(ErrorCode::ManyReplicas, "not pinned"));
            }
            if !state.backends(key, state.local).iter().any(|seen| seen.is_fit && seen.node == node)
            {
                return Err(Failure::conflict(ErrorCode::NoBackend, "no usable backend"));
            }
            state.write(|records| _ = records.pins.insert(key.to_owned(), node.clone()));
            Ok(Done {})
        })
        .await
    }

    async fn drain_backend(&self, name: &str, id: &str, request: &DrainRequest) -> Answer<Backend> {
        let verb = if request.undo { "undrain" } else { "drain" };
        self.request(format!("{verb} {id:.12}"), |state| {
            let unknown = || Failure::not_found(ErrorCode::UnknownEndpoint, "no such backend");
            let backends = state.backends(find(state, name)?.0, state.local);
            let found = backends.iter().find(|seen| seen.container.id == id).ok_or_else(unknown)?;
            let found = backend(found);
            let container = state.docker(&found.node).find(id).map_err(|_| unknown())?;
            container.drains.push((Instant::now(), !request.undo));
            Ok(found)
        })
        .await
    }

    async fn docker_daemon(&self, node: &str) -> Answer<DockerDaemon> {
        let shared_directory =
            self.state.borrow().has_shared_directory.then(|| "/overlayd-shared".into());
        let daemon = DockerDaemon {
            builtin_networks: [node.to_owned()].into(),
            shared_directory,
            ..DockerDaemon::default()
        };
        self.request(format!("read the daemon of {node}"), |state| {
            let absent = state.without_docker.contains(node);
            if absent || state.stopped_docker.contains(node) {
                return Ok(DockerDaemon { absent, ..DockerDaemon::default() });
            }
            Ok(daemon)
        })
        .await
    }

    async fn reserve_addresses(
        &self,
        node: &str,
        request: &ReplicaAddressRequest,
    ) -> Answer<ReplicaAddresses> {
        let step = format!("reserve the addresses of {} on {node}", request.service);
        self.request(step, |_| Ok(super::replica_addresses::reserve(node, request))).await
    }

    async fn update_network(&self, name: &str, _: &NetworkUpdate) -> Answer<Done> {
        unreachable!("no simulated service reads the socket of network {name}")
    }

    async fn wait(&self, _: &WaitRequest) -> Answer<Done> {
        self.converge("wait", Done {}).await
    }

    async fn settle(&self) -> Answer<Vec<String>> {
        self.converge("settle", Vec::new()).await
    }

    async fn settle_node(&self, node: &str) -> Answer<bool> {
        self.converge(&format!("settle {node}"), true).await
    }
}

/// Retains the restrictions that the change from `before` to `next` would lift as a side effect.
fn retain(
    records: &mut Records,
    before: Option<&ServiceRequest>,
    next: Option<&ServiceRequest>,
    retain_for: &BTreeMap<String, String>,
) {
    let with_lists = |scope: &ServiceRequest, lists: &ServiceRequest| {
        let ServiceRequest { allow_to, allow_from, sources, .. } = lists.clone();
        ServiceRequest { allow_to, allow_from, sources, ..scope.clone() }
    };
    let edit = next.filter(|_| retain_for.is_empty());
    for retained in &mut records.retained {
        let returned = next.filter(|next| {
            retained.labels.is_empty() && !loses_containers(&retained.definition, next)
        });
        if let Some(edit) = edit.or(returned).filter(|edit| edit.name == retained.definition.name) {
            retained.definition = with_lists(&retained.definition, edit);
        }
    }
    let Some(before) = before.filter(|before| !restrictions(before).is_empty()) else { return };
    let since = Instant::now();
    if next.is_none_or(|next| loses_containers(before, next)) {
        let definition = with_lists(before, edit.unwrap_or(before));
        records.retained.push(Retained { definition, labels: BTreeMap::new(), since });
    }
    let loses_lists = next.is_some_and(|next| !restrictions(before).is_subset(&restrictions(next)));
    if loses_lists && !retain_for.is_empty() {
        let definition = before.clone();
        let labels = retain_for.clone();
        records.retained.push(Retained { definition, labels, since });
    }
}

fn loses_containers(before: &ServiceRequest, next: &ServiceRequest) -> bool {
    let keeps_nodes =
        next.nodes.is_empty() || !before.nodes.is_empty() && before.nodes.is_subset(&next.nodes);
    !keeps_nodes || before.networks.keys().any(|name| !next.networks.contains_key(name))
}

fn remove_networks(state: &mut State, names: &BTreeSet<String>) -> Result<(), Failure> {
    let now = Instant::now();
    if state
        .containers()
        .any(|(_, user)| user.is_active(now) && !user.spec.networks.is_disjoint(names))
    {
        return Err(Failure::conflict(ErrorCode::NetworkInUse, "the network is in use"));
    }
    state.write(|records| records.networks.retain(|name, _| !names.contains(name)));
    Ok(())
}

fn find<'a>(state: &State, name: &'a str) -> Result<(&'a str, Rc<ServiceRequest>), Failure> {
    let key = name.trim_start_matches("shop_");
    let found = state.records().services.get(key).map(|definition| (key, definition.clone()));
    found.ok_or_else(|| Failure::not_found(ErrorCode::UnknownService, "no such service"))
}

fn failover_status(state: &State, key: &str) -> Option<FailoverStatus> {
    let listed = state.records().failover(key)?.standbys.iter().cloned();
    let standbys = listed.map(|Standby { node, container }| {
        let state =
            match state.containers().find(|(_, candidate)| candidate.id.starts_with(&container)) {
                None => StandbyState::Missing,
                Some((_, own)) if !state.records_on(&node).lists(own) => StandbyState::Pending,
                Some((_, own)) if own.is_active(Instant::now()) => StandbyState::Running,
                Some(_) => StandbyState::Idle,
            };
        StandbyStatus { node, container, state }
    });
    Some(FailoverStatus { standbys: standbys.collect(), ..FailoverStatus::default() })
}

fn backend(seen: &Seen<'_>) -> Backend {
    Backend {
        id: seen.container.id.clone(),
        name: seen.container.name.clone(),
        network: seen.container.spec.networks.first().cloned().unwrap_or_default(),
        node: seen.node.to_owned(),
        ips: Vec::new(),
        health: seen.health.to_owned(),
        weight: seen.weight,
        ready: seen.is_ready,
        reason: None,
        connections_end_ms: None,
        container: Some(seen.container.short_id()),
        draining: seen.is_draining,
    }
}

fn change(subject: &str, name: &str) -> Change {
    parse(json!({"action": "update", "subject": subject, "name": name}))
}

fn parse<T: DeserializeOwned>(value: Value) -> T {
    serde_json::from_value(value).expect("the model's answer has the API's form")
}
