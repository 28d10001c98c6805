//! The model of each host operation, as the sequence of actions that its script takes.

use data_encoding::HEXLOWER;
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::call::{Action, Call, Reply, lines, read, receive, try_write, write};
use super::copies::CopiedFiles;
use super::docker::{Container, Docker, SHOP, Status};
use super::{creation, images, seed_copies, volume_copies};
use crate::host::operation::{ComposeTask, HostOperation, ReleasePart};

/// The actions of an operation that starts on `host`.
pub(super) fn actions<'a>(operation: &'a HostOperation, host: &Docker) -> Vec<Action<'a>> {
    use HostOperation::*;
    match operation {
        Preflight => vec![Action::new("Preflight", |call, state| {
            if state.without_docker.contains(call.node) || state.stopped_docker.contains(call.node)
            {
                return Err("Cannot connect to the Docker daemon".into());
            }
            Ok(lines(["0", "root", call.node, "x86_64", "/root"]))
        })],
        FindCompose { compose } => {
            vec![read("FindCompose", |docker| Ok(compose_version(docker, compose).into()))]
        }
        Compose { compose_task: ComposeTask::Config, .. } => {
            vec![Action::new("ReadConfig", |call, _| Ok(call.file.config.to_string()))]
        }
        IdentifyDaemon => vec![Action::new("Identify", |call, _| Ok(call.node.into()))],
        ReadCapacity => vec![read("ReadCapacity", |_| {
            Ok(json!({"cpus": 2, "memory_bytes": 1 << 30}).to_string())
        })],
        ListResources { directory, .. } => vec![read("ListResources", |docker| {
            let volumes = docker.volumes.iter().map(|name| json!({"Volume": {"name": name}}));
            let bridge = |name| json!({"Network": {"name": name, "driver": "bridge"}});
            let project = docker.has_directory(directory).then(|| json!("Directory"));
            Ok(lines(volumes.chain(docker.bridges.iter().map(bridge)).chain(project)))
        })],
        RemoveNetworks { .. } => vec![write("RemoveNetworks", |docker| docker.bridges.clear())],
        InspectVolumes { names } => vec![read("InspectVolumes", |docker| {
            let found = names.iter().filter(|name| docker.volumes.contains(*name));
            let inspected = found.map(|name| json!({"Name": name, "Driver": "local"}));
            Ok(Value::from_iter(inspected).to_string())
        })],

        ListVolumes => vec![read("ListVolumes", |docker| Ok(volume_copies::list(docker)))],
        // The image has no files, so this is the end of an archive.
        ReadVolumeFiles { .. } => vec![read("ReadVolumeFiles", |_| Ok("\0".repeat(1024)))],
        CreateVolume { name, .. } => {
            vec![
                write("CreateVolume", |docker| _ = docker.volumes.insert(name.clone()))
                    .for_service(name),
            ]
        }
        RemoveVolumes { names } => vec![volume_copies::remove(names)],
        StartHelper { helper, volumes, .. } => vec![volume_copies::start_helper(helper, volumes)],
        StopHelpers { .. } => vec![write("StopHelpers", |docker| docker.helper = None)],
        InHelper { helper, operation } => volume_copies::in_helper(helper, operation),
        MeasureVolumes
        | FindCaseCollision
        | SendVolumes { .. }
        | ReceiveVolumes { .. }
        | FingerprintVolumes { .. } => {
            unreachable!("only a helper runs it")
        }

        ListContainerIds { service, .. } => {
            let list = read("ListIds", |docker| {
                Ok(lines(listed(docker, Some(service)).map(|container| &container.id)))
            });
            vec![list.for_service(service)]
        }
        InspectContainer { id } => {
            let inspect = read("Inspect", |docker| {
                Ok(json!([docker.get(id)?.inspect(Instant::now())]).to_string())
            });
            vec![inspect.for_container(id)]
        }
        InspectContainers { project, .. } if project != SHOP => {
            vec![read("InspectAll", |_| Ok("[]".into()))]
        }
        InspectContainers { service, .. } => {
            let inspect = read("InspectAll", |docker| {
                let containers = listed(docker, service.as_deref());
                let inspected = containers.map(|container| container.inspect(Instant::now()));
                Ok(Value::from_iter(inspected).to_string())
            });
            vec![inspect.for_service(service.as_deref().unwrap_or_default())]
        }
        ListListeners { id } => {
            vec![read("ListListeners", |docker| docker.get(id).map(listeners)).for_container(id)]
        }
        Create { project, base, service, known, networks, .. } => {
            let create = receive("Create", |call, state| {
                creation::create(project, base, service, &known.0, networks, call, state)
            });
            while_unpaused(host, service, create.for_service(service))
        }
        Discard { service, known, .. } => {
            let discard = write("Discard", move |docker| {
                let is_unknown = |container: &mut Container| {
                    container.service() == service
                        && container.started.is_none()
                        && !known.0.contains(&container.id)
                };
                for discarded in Vec::from_iter(docker.containers.extract_if(.., is_unknown)) {
                    let id = discarded.id.clone();
                    docker.removed.push(discarded);
                    creation::remove_anonymous_volumes(docker, &id);
                }
            });
            vec![discard.for_service(service)]
        }
        Start { id, name, rename, once } => {
            let set_name =
                try_write("Name", |docker| if *rename { docker.rename(id, name) } else { Ok(()) });
            let start = try_write("Start", |docker| {
                let has_run = docker.get(id)?.status(Instant::now()) != Status::Created;
                if *once && has_run { Ok(()) } else { docker.start(id) }
            });
            vec![set_name.for_container(id), start.for_container(id)]
        }
        Stop { id, .. } => vec![unless_gone("Stop", id, |docker| docker.stop(id))],
        SetRestartPolicy { id, policy } => {
            vec![try_write("SetPolicy", |docker| set_policy(docker, id, policy)).for_container(id)]
        }
        Restart { containers, .. } => {
            containers.iter().flat_map(|[id, started_at]| restart(id, started_at)).collect()
        }
        Remove { id, tag, with_anonymous_volumes, volumes, .. } => {
            let remove = unless_gone("Remove", id, |docker| {
                docker.remove(id)?;
                if *with_anonymous_volumes {
                    creation::remove_anonymous_volumes(docker, id);
                }
                Ok(())
            });
            let forget = write("DeleteSnapshot", move |docker| {
                docker.snapshots.remove(id);
                for volume in volumes {
                    creation::remove_unused_volume(docker, volume);
                }
                images::remove_parked_tag(docker, tag);
            });
            vec![remove, forget.for_container(id)]
        }
        ReadSnapshots { directory } | ReadJobKeys { directory }
            if project_of(directory) != SHOP =>
        {
            vec![read("Check", nothing)]
        }
        ReadSnapshots { .. } => {
            vec![read("ReadSnapshots", |docker| Ok(lines(docker.snapshots.values())))]
        }
        Park { id, parked_name, size, tag, .. } => park(id, parked_name, *size, tag.as_deref()),
        Unpark { id, name, policy, start, original, .. } => {
            let actions = [
                try_write("Name", |docker| docker.rename(id, name)),
                try_write("RestorePolicy", move |docker| match policy {
                    Some(policy) => set_policy(docker, id, policy),
                    None => Ok(()),
                }),
                try_write("Restart", |docker| if *start { docker.start(id) } else { Ok(()) }),
                write("DeleteSnapshot", |docker| _ = docker.snapshots.remove(original)),
            ];
            actions.map(|action| action.for_container(id)).into()
        }
        Recreate { name, stale, networks, .. } => vec![receive("Recreate", |call, state| {
            creation::recreate(name, stale.as_deref(), networks, call, state)
        })],

        RunOneOff { .. } => vec![try_write("RunOneOff", creation::run_one_off)],
        StopOneOffs { .. } => vec![write("StopOneOffs", |docker| docker.one_off_file = None)],

        SaveLog { id, .. } => {
            vec![write("SaveLog", |docker| docker.has_logs = true).for_container(id)]
        }
        DeleteLogs { .. } => vec![write("DeleteLogs", |docker| docker.has_logs = false)],

        OpenState { .. } => vec![read("OpenState", |docker| {
            Ok(if docker.denies_shared_directory { "denied" } else { "shared" }.into())
        })],
        CheckMounts { required } => vec![read("Check", |docker| check_mounts(docker, required))],
        LacksPath { path } => vec![read("FindFiles", |docker| {
            let is_missing = docker.copies.is_empty() && !docker.has_path(path);
            Ok(lines(is_missing.then_some("missing")))
        })],
        Upload { directory } => vec![receive("UploadFiles", |call, state| {
            let copy = CopiedFiles::unpack(call.input).map_err(|error| error.to_string())?;
            state.docker(call.node).copies.insert(directory.clone(), copy);
            Ok(())
        })],
        InspectCopy { directory } => {
            let inspect = Action::new("InspectCopy", move |call, state| {
                let copy = state.docker(call.node).copies.get(directory);
                Ok(copy.and_then(|copy| copy.inspect(call.input)).unwrap_or("missing".into()))
            });
            vec![Action { reads_input: true, ..inspect }]
        }
        SetPermissions { directory, size, mode, owner } => {
            vec![receive("SetPermissions", |call, state| {
                let paths = complete_input(call, *size)?;
                let copy = state.docker(call.node).copies.get_mut(directory);
                let changed = copy.and_then(|copy| copy.set_permissions(paths, mode, owner));
                changed.ok_or("No such file or directory".into())
            })]
        }
        Seed { path, size, .. } => vec![receive("Seed", |call, state| {
            let content = complete_input(call, *size)?;
            state.docker(call.node).files.entry(path.clone()).or_insert(content.into());
            Ok(())
        })],
        InspectSeed { path, record } => vec![seed_copies::inspect(path, record)],
        FindLastWrite => vec![seed_copies::find_last_write()],
        FindLastChange => vec![seed_copies::find_last_change()],
        DigestFiles => vec![seed_copies::digest_files()],
        ReadFile { path } => vec![read("ReadFile", |docker| {
            docker.files.get(path).cloned().ok_or("No such file".into())
        })],
        WriteSeedRecord { directory, name, size } => {
            vec![receive("WriteSeedRecord", move |call, state| {
                let record = complete_input(call, *size)?;
                state.docker(call.node).files.insert(format!("{directory}/{name}"), record.into());
                Ok(())
            })]
        }
        ReplaceFile { path, size, old, new } => vec![receive("ReplaceFile", move |call, state| {
            let content = complete_input(call, *size)?;
            let file = state.docker(call.node).files.get_mut(path).ok_or("No such file")?;
            if ![old, new].contains(&&HEXLOWER.encode(digest(&SHA256, file.as_bytes()).as_ref())) {
                return Err("it has changed on this host meanwhile".into());
            }
            content.clone_into(file);
            Ok(())
        })],
        ListDirectory { directory } if holds_releases(directory) => {
            let project = project_of(directory);
            vec![read("ListReleases", move |docker| Ok(lines(docker.releases_of(project).keys())))]
        }
        ListDirectory { directory } if directory.ends_with("/swarm/") => {
            vec![read("ListSwarmValues", |_| Ok(String::new()))]
        }
        CleanDirectory { directory, kept } => vec![write("CleanFiles", |docker| {
            let project = project_of(directory);
            if holds_releases(directory) {
                docker.releases_mut(project).retain(|name, _| kept.contains(name));
            } else {
                docker.copies.retain(|copy, _| {
                    !copy.starts_with(directory.as_str())
                        || kept.iter().any(|name| copy.ends_with(name))
                });
            }
        })],
        ReadRelease { directory, digest, part } => vec![read_release(directory, digest, *part)],
        ReadJobKeys { .. } => vec![read("ReadJobKeys", |docker| Ok(docker.job_keys.clone()))],
        WriteJobKeys { size, .. } => vec![receive("WriteJobKeys", |call, state| {
            state.docker(call.node).job_keys = complete_input(call, *size)?.into();
            Ok(())
        })],
        DeleteJobKeys { .. } => vec![write("DeleteJobKeys", |docker| docker.job_keys.clear())],
        WriteRelease { directory, digest, size } => vec![receive("WriteRelease", |call, state| {
            let release = complete_input(call, *size)?;
            let releases = state.docker(call.node).releases_mut(project_of(directory));
            releases.insert(digest.clone(), release.into());
            Ok(())
        })],

        ListImages => vec![read("ListImages", |docker| Ok(images::list(docker)))],
        InspectImages { references } => {
            vec![read("InspectImage", |docker| Ok(images::inspect(docker, references)))]
        }
        TagImage { image, name } => vec![try_write("TagImage", |docker| {
            images::require(docker, image)?;
            images::add_name(docker, name);
            Ok(())
        })],
        UntagImages { tags } => vec![write("UntagImages", |docker| images::untag(docker, tags))],
        InspectImageVariant { .. } => vec![read("InspectImage", |_| Ok("[]".into()))],
        HasImageConfig { .. } => vec![read("HasImageConfig", |_| Ok(lines(["yes"])))],
        ListImageVolumes { .. } => {
            vec![read("ListImageVolumes", |docker| Ok(lines(&docker.image_volumes)))]
        }
        SaveImage { name, .. } => vec![read("SaveImage", |docker| images::require(docker, name))],
        LoadImage => vec![receive("LoadImage", |call, state| {
            images::add_name(state.docker(call.node), call.input);
            Ok(())
        })],
        WriteImageOrigin { file, line, .. } => vec![write("WriteOrigin", |docker| {
            docker.files.insert(file.clone(), line.clone());
        })],
        ReadImageOrigin { file, .. } => {
            vec![read("ReadOrigin", |docker| Ok(lines(docker.files.get(file))))]
        }
        RecordDelivery { name, is_new, .. } => {
            vec![write("RecordDelivery", |docker| images::record_delivery(docker, name, *is_new))]
        }
        ReadImageUsage { .. } => vec![read("ReadImageUsage", |docker| Ok(images::usage(docker)))],
        RemoveImage { .. } => vec![try_write("RemoveImage", images::remove)],
        ForgetImages { .. } => vec![write("ForgetImages", images::forget)],

        // A modelled host has no log lines or tag times, and no image prune runs beside a command.
        ReadLogTail { id } | InspectState { id } => vec![read("Check", nothing).for_container(id)],
        Probe | ReadTagTime { .. } | ListContainerImages { .. } | AwaitUnlocked { .. } => {
            vec![read("Check", nothing)]
        }

        GuardOneOff { .. } => unreachable!("the transport models the guard"),
        HoldLock { .. } | UnderLock { .. } => unreachable!("the transport models the lock"),
        // The model has no registry, build, laptop or Swarm, and runs no command
        // that streams or installs.
        Compose { .. }
        | PullImage { .. }
        | PullAgain { .. }
        | ReadImageManifest { .. }
        | DialDocker
        | ReadUsage
        | ReadSwarmMembership
        | InspectSwarm { .. }
        | ListSwarmActivity { .. }
        | ReadSwarmEvents
        | ReadSwarmSecret { .. }
        | KeepVolume { .. }
        | WriteSwarmFile { .. }
        | ReadSwarmRecord { .. }
        | FinishSwarmMove { .. }
        | DiscardImage { .. }
        | HasDirectory { .. }
        | ReadFirstFile { .. }
        | ListDirectory { .. }
        | ListLockedProjects { .. }
        | DiagnoseAgent { .. }
        | Relay { .. }
        | Exec { .. }
        | ServeApi { .. }
        | ReadLogs { .. }
        | FollowLogs { .. }
        | ReadSavedLogs { .. }
        | AsRoot { .. }
        | ScanHostKey { .. }
        | InspectMachine
        | CheckDocker
        | DescribeBinary
        | SendBinary
        | Install { .. }
        | KeepPrevious { .. }
        | DescribePrevious { .. }
        | RestorePrevious { .. }
        | DiscardPrevious { .. }
        | ReadAgentPid
        | AddGroups
        | Doctor
        | Join { .. }
        | ReadStatus
        | AwaitSync
        | Custom { .. } => panic!("the model lacks {operation:?}"),
    }
}

fn nothing(_: &Docker) -> Reply {
    Ok(String::new())
}

fn compose_version(docker: &Docker, command: &str) -> &'static str {
    let default = if command == "docker compose" { "2.26.1" } else { "" };
    docker.compose_versions.get(command).copied().unwrap_or(default)
}

/// A modelled host has every external volume and network.
fn check_mounts(docker: &Docker, required: &[[String; 2]]) -> Reply {
    match required.iter().find(|[kind, name]| kind == "path" && !docker.has_path(name)) {
        Some([_, path]) => Err(format!("{path} does not exist")),
        None => Ok(String::new()),
    }
}

fn listed<'a>(docker: &'a Docker, service: Option<&'a str>) -> impl Iterator<Item = &'a Container> {
    let all = docker.containers.iter();
    all.filter(move |container| service.is_none_or(|key| key == container.service()))
}

fn listeners(container: &Container) -> String {
    match container.variable("PORT").parse::<u16>() {
        Ok(port) if container.works(Instant::now()) => format!("table\n00000000:{port:04X}"),
        _ => "table\n".to_owned(),
    }
}

/// A change that counts as done if its container is gone.
fn unless_gone<'a>(
    name: &'static str,
    id: &'a str,
    change: impl Fn(&mut Docker) -> Result<(), String> + 'a,
) -> Action<'a> {
    let action =
        try_write(name, move |docker| if docker.get(id).is_ok() { change(docker) } else { Ok(()) });
    action.for_container(id)
}

/// Unpauses the paused containers of a service for the time of `action`.
fn while_unpaused<'a>(host: &Docker, service: &str, action: Action<'a>) -> Vec<Action<'a>> {
    let paused = listed(host, Some(service)).filter(|container| container.is_paused);
    let ids = Vec::from_iter(paused.map(|container| container.id.clone()));
    if ids.is_empty() {
        return vec![action];
    }
    let set_paused = |name, is_paused| {
        let ids = ids.clone();
        write(name, move |docker| {
            for container in &mut docker.containers {
                if ids.contains(&container.id) && container.is_active(Instant::now()) {
                    container.is_paused = is_paused;
                }
            }
        })
    };
    let pause = Action { is_cleanup: true, ..set_paused("Pause", true) };
    vec![set_paused("Unpause", false), action, pause]
}

fn restart<'a>(id: &'a str, started_at: &'a str) -> [Action<'a>; 2] {
    let step = move |name, change: fn(&mut Docker, &str) -> Result<(), String>| {
        try_write(name, move |docker| {
            let has_restarted = docker.get(id)?.started_at() != started_at;
            if has_restarted { Ok(()) } else { change(docker, id) }
        })
    };
    let actions = [step("StopUnlessRestarted", Docker::stop), step("Start", Docker::start)];
    actions.map(|action| action.for_container(id))
}

fn park<'a>(
    id: &'a str,
    parked_name: &'a str,
    size: usize,
    tag: Option<&'a str>,
) -> Vec<Action<'a>> {
    let save = receive("SaveSnapshot", move |call, state| {
        let docker = state.docker(call.node);
        if let Ok(snapshot) = complete_input(call, size) {
            docker.snapshots.insert(id.to_owned(), snapshot.to_owned());
        }
        if let Some(tag) = tag {
            images::tag_if_dangling(docker, tag);
        }
        Ok(())
    });
    vec![
        save.for_container(id),
        unless_gone("Stop", id, |docker| docker.stop(id)),
        unless_gone("ClearPolicy", id, |docker| set_policy(docker, id, "no")),
        unless_gone("NameParked", id, |docker| docker.rename(id, parked_name)),
        unless_gone("StopAgain", id, |docker| docker.stop(id)),
    ]
}

fn set_policy(docker: &mut Docker, id: &str, policy: &str) -> Result<(), String> {
    policy.clone_into(&mut docker.find(id)?.restart_policy);
    Ok(())
}

fn complete_input<'a>(call: &Call<'a>, size: usize) -> Result<&'a str, String> {
    if call.input.len() == size { Ok(call.input) } else { Err("the input is incomplete".into()) }
}

fn holds_releases(directory: &str) -> bool {
    directory.ends_with("/releases")
}

/// The project that has this path in a host's state.
fn project_of(path: &str) -> &str {
    let below_state = path.split_once("/state/overlayd/");
    below_state.and_then(|(_, rest)| rest.split('/').nth(1)).unwrap_or(SHOP)
}

fn read_release<'a>(directory: &'a str, file: &'a str, part: ReleasePart) -> Action<'a> {
    let name = match part {
        ReleasePart::Manifest => "ReadManifest",
        ReleasePart::Summary => "CheckRelease",
        ReleasePart::Whole => "ReadRelease",
    };
    read(name, move |docker| {
        let release = docker.releases_of(project_of(directory)).get(file).ok_or("No such file")?;
        Ok(match part {
            ReleasePart::Manifest => release.split_inclusive('\n').take(1).collect(),
            ReleasePart::Summary => {
                let (line, contents) = release.split_once('\n').unwrap_or_default();
                let checksum = digest(&SHA256, contents.as_bytes());
                format!("{line}\n{}  -\n", HEXLOWER.encode(checksum.as_ref()))
            }
            ReleasePart::Whole => release.to_string(),
        })
    })
}
