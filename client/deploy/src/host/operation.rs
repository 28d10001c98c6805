//! Everything that a command can do on a host: each operation's fields, progress text and script.
//!
//! A script gets each field as the shell variable of that name, and a list as `"$@"`. A file in
//! `scripts/` declares its variables as `"${name?}"`, for ShellCheck and for the shell.
//!
//! An operation may run twice, or fail after it took effect. Each one therefore succeeds if its
//! work is already done. The end-to-end tests include this file, so it imports only `script`.

mod declare;
mod fields;

use std::fmt;

use super::script::{Field, Script, Words};
use declare::operations;
pub(crate) use fields::{ComposeTask, CopyMethod, LogSelection, ReleasePart};

/// The text of a file in `scripts/`.
macro_rules! sh {
    ($name:literal) => {
        include_str!(concat!("../../scripts/", $name, ".sh"))
    };
}

operations! {
    // Hosts and locks

    /// Does nothing. It succeeds if the connection works.
    Probe => "checking the connection", [":"];

    /// Prints the user's ID and name, the hostname, the architecture and the home directory.
    Preflight => "checking Docker", [sh!("host/preflight")];

    /// Prints the version of the command `compose`, or nothing if the host lacks it.
    FindCompose { compose: String }
        => "looking for Docker Compose", ["$compose version --short 2>/dev/null || true"];

    /// Runs Compose as `program` on the first `input_bytes` of the input, until the input closes.
    Compose {
        compose_task: ComposeTask, program: String, input_bytes: usize, arguments: Vec<String>,
    } => "running Docker Compose", [sh!("host/compose")];

    /// Prints the IDs of the builtin networks, which identify a daemon.
    IdentifyDaemon => "identifying the Docker daemon",
        ["exec docker network ls -q --no-trunc -f type=builtin"];

    /// Prints the engine's CPUs, memory and labels, and then the project and the reservation of
    /// each running container, as lines of JSON.
    ReadCapacity => "reading the resources and the load", [sh!("host/read_capacity")];

    /// Prints the volumes and the networks, whether `directory` exists, and whether there is a task
    /// of Swarm or the file `swarm_record`.
    ListResources { directory: String, swarm_record: String }
        => "listing volumes and networks", [sh!("host/list_resources")];

    /// Inspects those of the volumes that exist.
    InspectVolumes { names: Vec<String> }
        => "inspecting volumes", [r#"docker volume inspect -- "$@" || docker version >/dev/null"#];

    /// Removes the project's networks of other drivers. As with Compose, one that is in use stays.
    RemoveNetworks { project: String }
        => "removing the networks of {project}", [sh!("host/remove_networks")];

    /// Prints the state of the agent that has this API socket.
    DiagnoseAgent { socket: String } => "checking the agent", [sh!("host/diagnose_agent")];

    /// Serves the API on the input and the output.
    ServeApi { socket: String } => "relaying the API",
        [sh!("provision/prelude"), r#"exec overlayd --socket "$socket" api-stdio"#];

    /// Runs the other end of a relay, connected to a port of an endpoint.
    Relay { endpoint: String, port: u16 }
        => "forwarding to {endpoint}", [r#"exec overlayd forward-stdio -- "$endpoint" "$port""#];

    /// Takes a lock, and holds it for `lease_seconds` after each line of input.
    HoldLock { prefix: String, marker: String, lease_seconds: u64, is_first: bool }
        => "taking the lock", [sh!("lib/locks"), sh!("lock/hold")];

    /// Runs an operation to its end or its time limit, if `marker` still holds the lock.
    UnderLock { prefix: String, marker: String, limit_seconds: u64, operation: Box<HostOperation> }
        => "{operation}", [sh!("lib/locks"), sh!("lock/change")];

    /// Waits until a lock has no holder and no running script.
    AwaitUnlocked { prefix: String } => "waiting for a lock", [sh!("lib/locks"), sh!("lock/await")];

    /// Prints the projects whose locks start with `stem` and have a holder or a running script.
    ListLockedProjects { stem: String }
        => "inspecting the locks", [sh!("lib/locks"), sh!("lock/list_projects")];

    // Containers

    /// Prints the IDs of a service's containers.
    ListContainerIds { project: String, service: String }
        => "listing the containers of {service}",
        [sh!("lib/list"), r#"list "$project" "$service""#];

    /// Inspects a container, and fails if it is gone.
    InspectContainer { id: String }
        => "inspecting container {id:.12}", [r#"exec docker container inspect "$id""#];

    /// Inspects the containers of a project, or of one of its services.
    InspectContainers { project: String, service: Option<String> }
        => "inspecting the containers of {project}", [sh!("lib/list"), sh!("containers/inspect")];

    /// Prints a container's `State`.
    InspectState { id: String } => "inspecting container {id:.12}",
        [r#"docker container inspect -f '{{json .State}}' "$id""#];

    /// Prints `table` for each readable socket table of a container, and the local address of each
    /// listener in the kernel's format.
    ListListeners { id: String }
        => "reading the ports of container {id:.12}", [sh!("containers/list_listeners")];

    /// Prints the CPU and memory use of all running containers, as lines of JSON.
    ReadUsage => "reading the use of CPU and memory",
        ["exec docker stats --no-stream --no-trunc --format '{{json .}}'"];

    /// Changes a container's restart policy, without a restart.
    SetRestartPolicy { id: String, policy: String }
        => "updating container {id:.12}", [r#"docker update --restart "$policy" "$id""#];

    /// Adds one container to the `known` ones, unless there is one already. It first waits for the
    /// `networks`. The input is the Compose file, and `base` is its project directory.
    Create {
        compose: String, project: String, base: String, service: String, known: Words,
        networks: Vec<String>,
    } => "creating {service}", [
        sh!("lib/list"), sh!("lib/await_networks"), sh!("lib/discard"), sh!("lib/private"),
        sh!("containers/create"),
    ];

    /// Removes a service's containers that were never started and are not `known`.
    Discard { project: String, service: String, known: Words }
        => "removing the unused containers of {service}",
        [sh!("lib/list"), sh!("lib/discard"), r#"discard "$project" "$service" "$known""#];

    /// Starts a container, after giving it `name` if `rename` is set. With `once`, a container that
    /// has run is not started again, because it may be a job.
    Start { id: String, name: String, rename: bool, once: bool }
        => "starting {name}", [sh!("lib/state"), sh!("lib/set_name"), sh!("containers/start")];

    /// Stops a container, unless it is gone or has exited.
    Stop { id: String, name: String }
        => "stopping {name}", [sh!("lib/state"), sh!("containers/stop")];

    /// Restarts containers in order. Each is its ID and the time of its last start, by which a
    /// second attempt skips what the first has done.
    Restart { names: String, containers: Vec<[String; 2]> }
        => "restarting {names}", [sh!("containers/restart")];

    /// Removes a stopped container and its snapshot in `directory`. Then it removes the `volumes`
    /// and the `tag` that parking gave its `image`, unless another snapshot or container needs them.
    Remove {
        id: String, name: String, directory: String, image: String, tag: String,
        with_anonymous_volumes: bool, volumes: Vec<String>,
    } => "removing {name}", [sh!("lib/state"), sh!("containers/remove")];

    /// Prints the snapshots of parked containers, one on each line.
    ReadSnapshots { directory: String }
        => "reading the snapshots of parked containers", [sh!("containers/read_snapshots")];

    /// Saves the input of `size` bytes as a container's snapshot, and tags its image if that is
    /// dangling. Then it stops the container, turns its restart policy off, and renames it.
    Park {
        id: String, name: String, parked_name: String, directory: String, size: usize,
        image: String, tag: Option<String>,
    } => "stopping {name}",
        [sh!("lib/state"), sh!("lib/set_name"), sh!("lib/private"), sh!("containers/park")];

    /// Gives a container its name and restart policy, and starts it if `start` is set. Then it
    /// deletes the snapshot of `original`, of which the container may be a copy.
    Unpark {
        id: String, name: String, policy: Option<String>, start: bool, directory: String,
        original: String,
    } => "restoring container {id:.12}", [sh!("lib/set_name"), sh!("containers/unpark")];

    /// Creates a container in place of `stale` and of any container with its name. The `volumes`
    /// must exist. Each line of the input is the path and the body of a POST to Docker's API.
    Recreate { name: String, stale: Option<String>, volumes: Words, networks: Vec<String> }
        => "creating a removed container again",
        [sh!("lib/await_networks"), sh!("lib/pipes"), sh!("containers/recreate")];

    /// Runs `docker exec`.
    Exec { arguments: Vec<String> } => "running a command", [r#"exec docker exec -i "$@""#];

    /// Saves the first line of the input as the Compose file of the one-off container `name`. When the
    /// input closes, it removes that container and `directory`.
    GuardOneOff { directory: String, name: String, base: String, networks: Vec<String> }
        => "preparing {name}",
        [sh!("lib/await_networks"), sh!("lib/private"), sh!("containers/guard_one_off")];

    /// Runs `compose run` with that file. It is never repeated.
    RunOneOff {
        compose: String, project: String, base: String, directory: String, arguments: Vec<String>,
    } => "running a command", [sh!("containers/run_one_off")];

    /// Stops the project's one-off containers.
    StopOneOffs { project: String }
        => "stopping one-off containers", [sh!("lib/state"), sh!("containers/stop_one_offs")];

    // Volumes

    /// Prints the volumes and the containers of all projects.
    ListVolumes => "listing volumes", [sh!("volumes/list")];

    /// Prints the archive of a volume, or of the new one that `image` fills.
    ReadVolumeFiles {
        image: Option<String>, platform: Option<String>, mount: String, path: String,
        limit_bytes: u64,
    } => "comparing a volume with its image", [sh!("volumes/read_files")];

    /// Creates a volume, unless it exists.
    CreateVolume { name: String, flags: Vec<String> }
        => "creating volume {name}", [r#"docker volume create "$@" -- "$name""#];

    /// Removes those of the volumes that exist.
    RemoveVolumes { names: Vec<String> }
        => "removing volumes", [r#"[ $# = 0 ] || docker volume rm --force -- "$@""#];

    /// Starts the container in which the `volumes` are copied, in place of the project's earlier ones.
    StartHelper { project: String, helper: String, is_read_only: bool, volumes: Vec<String> }
        => "starting {helper}",
        [sh!("provision/prelude"), sh!("volumes/stop_helpers"), sh!("volumes/start_helper")];

    /// Removes those containers.
    StopHelpers { project: String } => "removing the helper container", [sh!("volumes/stop_helpers")];

    /// Runs one of the following operations in such a container.
    InHelper { helper: String, operation: Box<HostOperation> }
        => "{operation}", [r#"exec docker exec -i "$helper" sh -c "$operation" sh "$@""#];

    /// Prints the size of the volumes, what their file system offers, and which tools are installed.
    MeasureVolumes => "measuring the volumes", [sh!("volumes/measure")];

    /// Prints a path that a case-insensitive file system would merge with another one, if any.
    FindCaseCollision => "comparing the names of the files", [sh!("volumes/find_case_collision")];

    /// Sends the volumes to a `ReceiveVolumes`, which is connected to the input and the output.
    /// `can_patch` says whether both helpers have `overlayd patch-blocks`.
    SendVolumes { method: CopyMethod, is_final: bool, can_patch: bool } => "sending the volumes", [
        sh!("lib/copied_attributes"), sh!("lib/sparse_files"), sh!("lib/rsync_errors"),
        sh!("volumes/send"),
    ];

    /// Replaces the contents of the volumes.
    ReceiveVolumes { method: CopyMethod, is_final: bool } => "receiving the volumes",
        [sh!("lib/copied_attributes"), sh!("lib/rsync_errors"), sh!("volumes/receive")];

    /// Flushes the volumes to the disk, and prints their digest, with times cut to `time_decimals`.
    FingerprintVolumes { time_decimals: u16 } => "verifying the data", [
        sh!("lib/copied_attributes"), sh!("lib/sparse_files"), sh!("lib/sparse_cksum"),
        sh!("volumes/fingerprint"),
    ];

    // Logs

    /// Prints the host's time, and then the lines between two times as `ID NAME | TIMESTAMP TEXT`.
    ReadLogs { selection: LogSelection, since: Option<String>, until: Option<String> }
        => "reading logs", [sh!("logs/begin"), sh!("logs/merge"), sh!("logs/read")];

    /// As [`Self::ReadLogs`], until Docker stops. To resume, `first` is the time of the first
    /// attempt, and `cursors` has `ID=TIME` for each container.
    FollowLogs { selection: LogSelection, first: Option<u64>, cursors: String }
        => "reading logs", [sh!("logs/begin"), sh!("logs/follow")];

    /// As [`Self::ReadLogs`], for the saved logs.
    ReadSavedLogs { selection: LogSelection, directory: String }
        => "reading saved logs", [sh!("logs/begin"), sh!("logs/merge"), sh!("logs/read_saved")];

    /// Prints the end of a container's log.
    ReadLogTail { id: String } => "reading the log of container {id:.12}",
        [r#"docker logs --tail 50 "$id" 2>&1 | tail -c 65536"#];

    /// Saves a container's last 10,000 lines, up to 4 MiB, in place of those of earlier runs.
    SaveLog { id: String, directory: String, service: String, run: String, number: String }
        => "saving the log of {service}", [sh!("lib/private"), sh!("logs/save")];

    /// Deletes the directory of the saved logs.
    DeleteLogs { directory: String } => "deleting the saved logs", [r#"rm -rf "$directory""#];

    // Files

    /// Prints whether the user can share the state of deployments, and moves the user's own there.
    OpenState { root: String, shared: String, personal: String, project: String }
        => "opening the saved releases", [sh!("files/open_state")];

    /// Requires each pair of a kind (`path`, `volume` or `network`) and a name to exist.
    CheckMounts { required: Vec<[String; 2]> }
        => "checking mounts", [sh!("lib/missing"), sh!("files/check_mounts")];

    /// Prints a line if the host is known to have nothing at `path`.
    LacksPath { path: String } => "looking for {path}",
        [sh!("lib/missing"), r#"if missing "$path"; then echo missing; fi"#];

    /// Prints a line if the user sees a directory at `path`.
    HasDirectory { path: String }
        => "looking for {path}", [r#"if [ -d "$path" ]; then echo directory; fi"#];

    /// Prints the start of the first of the files that the user can read.
    ReadFirstFile { paths: Vec<String> } => "reading a configuration", [sh!("files/read_first")];

    /// Prints the entries of a directory, if it exists.
    ListDirectory { directory: String }
        => "listing {directory}", [r#"[ ! -d "$directory" ] || ls -- "$directory""#];

    /// Unpacks the input, a tar archive, in a private directory.
    Upload { directory: String } => "storing files", [sh!("lib/private"), sh!("files/upload")];

    /// Prints the types and permissions of uploaded files. The input has their paths in
    /// `directory`, each followed by a null byte.
    InspectCopy { directory: String }
        => "inspecting copied files", [sh!("lib/missing"), sh!("files/inspect_copy")];

    /// Changes uploaded files. The input of `size` bytes is as for `InspectCopy`. `mode` is octal.
    SetPermissions { directory: String, size: usize, mode: String, owner: String }
        => "changing the permissions of files", [sh!("lib/as_container_root"), sh!("files/set_permissions")];

    /// Writes the input of `size` bytes to `path`, unless a file is there. `mode` is octal, and
    /// `owner` may be empty.
    Seed { path: String, size: usize, mode: String, owner: String }
        => "creating {path}", [sh!("lib/as_container_root"), sh!("lib/private"), sh!("files/seed")];

    /// Describes the host's copy of a relative mount, and prints its record.
    InspectSeed { path: String, record: String }
        => "inspecting {path}", [sh!("lib/missing"), sh!("files/inspect_seed")];

    /// Prints the digests of files. The input has their paths, each followed by a null byte.
    DigestFiles => "comparing files", [sh!("files/digest_files")];

    /// Prints the time of the last write to any of some files. The input is that of `DigestFiles`.
    FindLastWrite => "inspecting files", [sh!("files/find_last_write")];

    /// Prints the latest `ctime` of some files. The input is that of `DigestFiles`.
    FindLastChange => "inspecting files", [sh!("files/find_last_change")];

    /// Prints a file, also one that is private to another user.
    ReadFile { path: String }
        => "reading {path}", [sh!("lib/as_container_root"), sh!("lib/with_access"), r#"with_access -r "$path" cat -- </dev/null"#];

    /// Writes the input of `size` bytes, whose digest is `new`, over a file whose digest is `old`.
    ReplaceFile { path: String, size: usize, old: String, new: String }
        => "updating {path}", [sh!("lib/as_container_root"), sh!("lib/with_access"), sh!("files/replace")];

    /// Writes the input of `size` bytes, as privately and atomically as a release.
    WriteSeedRecord { directory: String, name: String, size: usize }
        => "recording a copied file", ["digest=$name", sh!("lib/private"), sh!("files/write_release")];

    /// Removes the entries of a directory, except for the `kept` ones.
    CleanDirectory { directory: String, kept: Vec<String> }
        => "removing unused files", [sh!("lib/locks"), sh!("lib/private"), sh!("files/clean")];

    /// Prints a part of a saved release.
    ReadRelease { directory: String, digest: String, part: ReleasePart }
        => "reading the saved release", [sh!("files/read_release")];

    /// Writes the input of `size` bytes to the file `digest`.
    WriteRelease { directory: String, digest: String, size: usize }
        => "saving the release", [sh!("lib/private"), sh!("files/write_release")];

    /// Prints the keys of a project's jobs, if there are any.
    ReadJobKeys { directory: String }
        => "reading the keys of jobs", [r#"[ ! -e "$directory/keys" ] || head -c 4096 "$directory/keys""#];

    /// Replaces them with the input of `size` bytes, as privately and atomically as a release.
    WriteJobKeys { directory: String, size: usize }
        => "saving the keys of jobs",
        ["digest=keys", sh!("lib/private"), sh!("files/write_release")];

    DeleteJobKeys { directory: String } => "deleting the keys of jobs", [r#"rm -rf "$directory""#];

    // Images

    /// Prints the ID, size and name of each image, once for each of its names.
    ListImages => "listing images", [
        "exec docker images --all --no-trunc --format '{{.ID}} {{.Size}} {{.Repository}}:{{.Tag}}'"
    ];

    /// Inspects those of the images that exist, and fails only if Docker does not respond.
    InspectImages { references: Vec<String> }
        => "inspecting images", [r#"docker image inspect -- "$@" || docker version >/dev/null"#];

    /// Prints when an image was built or tagged on this host. The containerd store also counts a
    /// pull or a load.
    ReadTagTime { image: String } => "inspecting an image",
        [r#"docker image inspect -f '{{json .Metadata.LastTagTime}}' -- "$image" || true"#];

    /// Prints the creation time, image ID and image name of those of the containers that exist.
    ListContainerImages { ids: Vec<String> }
        => "inspecting containers", [sh!("images/list_for_containers")];

    /// Gives an image a name.
    TagImage { image: String, name: String }
        => "tagging {name}", [r#"exec docker tag -- "$image" "$name""#];

    /// Removes the tags, and no image.
    UntagImages { tags: Vec<String> } => "removing image tags", [sh!("images/untag")];

    /// Inspects one platform of an image. The list is empty if the image lacks that platform, or if
    /// Docker is older than 28.1 and cannot select one.
    InspectImageVariant { name: String, platform: String } => "inspecting {name}", [
        r#"json=$(docker image inspect --platform "$platform" -- "$name" 2>/dev/null) || json='[]'"#,
        r#"printf %s "$json""#,
    ];

    /// Prints a line if Docker has the configuration of an image, which a container needs.
    HasImageConfig { image: String } => "inspecting an image",
        [r#"if docker history -q -- "$image" >/dev/null; then echo yes; else docker version >/dev/null; fi"#];

    ListImageVolumes { image: String } => "inspecting an image", [sh!("images/list_volumes")];

    /// Removes an image, unless it has a container or several names.
    DiscardImage { image: String } => "removing the image {image:.19}",
        [r#"docker rmi --no-prune -- "$image" || docker version >/dev/null"#];

    /// Prints the archive of an image, for `platform` unless that is empty.
    SaveImage { name: String, platform: String } => "saving {name}", [
        r#"docker save ${platform:+--platform "$platform"} -- "$name" &"#,
        sh!("lib/until_input_closes"),
    ];

    /// Loads the archive on the input.
    LoadImage => "loading an image", [sh!("images/load")];

    /// Pulls an image with the host's login, for `platform` unless that is empty.
    PullImage { reference: String, platform: String } => "pulling {reference}", [
        r#"docker pull ${platform:+--platform "$platform"} -- "$reference" &"#,
        sh!("lib/until_input_closes"),
    ];

    /// Pulls the image of a removed container, even after the input has closed.
    PullAgain { digest: String } => "pulling {digest}", [r#"docker pull -q -- "$digest""#];

    /// Prints the registry's manifest of an image.
    ReadImageManifest { reference: String }
        => "looking up {reference}", [sh!("images/manifest"), sh!("lib/until_input_closes")];

    /// Connects the input and output to Docker's API, until the input closes.
    DialDocker => "calling Docker's API", [sh!("lib/pipes"), sh!("images/dial")];

    /// Writes the record of where a node's copy of an image came from.
    WriteImageOrigin { directory: String, file: String, line: String }
        => "recording the origin of an image", [sh!("lib/private"), sh!("images/write_origin")];

    /// Prints that record, if there is one.
    ReadImageOrigin { directory: String, file: String } => "reading the origin of an image",
        [r#"cat -- "$directory/$file" 2>/dev/null || true"#];

    /// Adds a name to an image's file in `records`. The file is created only if the image `is_new`.
    RecordDelivery { records: String, image: String, name: String, is_new: bool }
        => "recording the delivery of {name}", [sh!("lib/private"), sh!("images/record_delivery")];

    /// Prints `delivered ID NAME` for each line of the `records`. Prints `used ID` for the image of
    /// each container, and of each snapshot below the directory `projects`.
    ReadImageUsage { records: String, projects: String }
        => "finding the images in use", [sh!("images/read_usage")];

    /// Removes an image by its ID, since its names may have moved. It refuses if the image has a
    /// container by now, or a name that its record lacks.
    RemoveImage { records: String, image: String }
        => "removing the image {image:.19}", [sh!("images/remove")];

    /// Deletes the records whose images are gone, so that a later pull counts as the user's.
    ForgetImages { records: String }
        => "deleting the records of removed images", [sh!("images/forget")];

    // Docker Swarm

    /// Prints the host's node ID in its Swarm, and whether it is a manager there.
    ReadSwarmMembership => "looking for a Swarm", [
        r#"exec docker info --format '{"node_id": {{json .Swarm.NodeID}}, "is_manager": {{json .Swarm.ControlAvailable}} }'"#
    ];

    /// Inspects Swarm's objects of a kind, such as `service`.
    InspectSwarm { kind: String } => "inspecting Swarm's {kind}s", [sh!("swarm/inspect")];

    /// Prints Swarm's networks and all running containers, and optionally Swarm's services.
    ListSwarmActivity { with_services: bool }
        => "listing Swarm's tasks and networks", [sh!("swarm/list_activity")];

    /// Prints the recent starts and exits of Swarm's tasks.
    ReadSwarmEvents => "reading Docker's events", [sh!("swarm/read_events")];

    /// Prints a secret of a running task. Each field is an ID.
    ReadSwarmSecret { container: String, secret: String, image: String }
        => "reading a secret of Swarm", [sh!("swarm/read_secret")];

    /// Creates a container that keeps Swarm from deleting an anonymous volume.
    KeepVolume { holder: String, volume: String }
        => "keeping volume {volume:.12}", [sh!("swarm/keep_volume")];

    /// Writes the input of `size` bytes, as privately and atomically as a release.
    WriteSwarmFile { directory: String, name: String, size: usize }
        => "saving {name}", ["digest=$name", sh!("lib/private"), sh!("files/write_release")];

    /// Prints the record of a stack's tasks, if it exists.
    ReadSwarmRecord { record: String }
        => "reading the record of Swarm's tasks", [r#"[ ! -e "$record" ] || cat -- "$record""#];

    /// Deletes that record, and containers of [`Self::KeepVolume`].
    FinishSwarmMove { record: Option<String>, holders: Vec<String> }
        => "cleaning up after the move from Swarm", [sh!("swarm/finish")];

    // Provisioning

    /// Runs an operation as root.
    AsRoot { operation: Box<HostOperation> } => "{operation}", [sh!("provision/as_root")];

    /// Prints the line that `ssh` with these arguments would add to `known_hosts`.
    ScanHostKey { arguments: Vec<String> }
        => "fetching a host key", [sh!("provision/scan_host_key")];

    /// Prints the CPU, the owner of the files, whether an agent has left data, and the version of
    /// the installed binary.
    InspectMachine
        => "inspecting the installation", [sh!("provision/prelude"), sh!("provision/inspect")];

    /// As [`Self::Preflight`], with the system's directories in `PATH`.
    CheckDocker => "checking Docker", [sh!("provision/prelude"), sh!("host/preflight")];

    /// Prints the CPU and the version of the installed binary.
    DescribeBinary
        => "looking for overlayd", [sh!("provision/prelude"), "uname -m && overlayd --version"];

    /// Prints a line with the installed binary's checksum, and then the binary.
    SendBinary => "reading the binary", [
        sh!("provision/prelude"),
        r#"file=$(command -v overlayd) && sha256sum <"$file" && cat "$file""#,
    ];

    /// Installs the input, which is a package, a tarball or the binary.
    Install { name: String, checksum: String }
        => "installing {name}", [sh!("provision/prelude"), sh!("provision/install")];

    /// Keeps the last confirmed binary, before the version `target` is installed.
    KeepPrevious { level: u16, target: String } => "keeping the previous binary",
        [sh!("provision/prelude"), sh!("provision/previous"), sh!("provision/keep_previous")];

    /// Prints the version of the previous binary, if there is one.
    DescribePrevious { level: u16 } => "looking for the previous binary", [
        sh!("provision/prelude"),
        sh!("provision/previous"),
        r#"[ ! -e "$previous" ] || "$previous" --version"#,
    ];

    /// Puts the previous binary back, and restarts the agent.
    RestorePrevious { level: u16 } => "restoring the previous binary",
        [sh!("provision/prelude"), sh!("provision/previous"), sh!("provision/restore")];

    /// Deletes the previous binary.
    DiscardPrevious { level: u16 } => "deleting the previous binary",
        [sh!("provision/prelude"), sh!("provision/previous"), "discard_previous"];

    /// Prints the process ID of the agent, or 0.
    ReadAgentPid => "looking for the agent's process",
        [sh!("provision/prelude"), "systemctl show -p MainPID --value overlayd.service"];

    /// Lets the user who ran `sudo` use the agent and Docker. Prints the groups that it adds.
    AddGroups
        => "adding the user to groups", [sh!("provision/prelude"), sh!("provision/add_groups")];

    /// Fails with the blocking problems and their hints.
    Doctor => "running overlayd doctor", [sh!("provision/prelude"), sh!("provision/doctor")];

    /// Joins through `peers` with the token on the input.
    Join { peers: String, advertise: Option<String> }
        => "joining the cluster", [sh!("provision/prelude"), sh!("provision/join")];

    /// Prints the status of the host's agent.
    ReadStatus => "reading the agent's status",
        [sh!("provision/prelude"), "overlayd status --local --json"];

    /// Succeeds if the host's agent converges within a few seconds.
    AwaitSync => "waiting for the agent", [
        sh!("provision/prelude"),
        "overlayd wait --converged --reachable --in-sync --timeout 5s",
    ];

    /// Runs the script of a test.
    #[cfg(test)]
    Custom { text: String, arguments: Vec<String> } => "running a test", [r#"eval "$text""#];
}

/// The variable has the text of the inner script, and `"$@"` has its arguments.
impl Field for Box<HostOperation> {
    fn bind(&self, name: &'static str, script: &mut Script) {
        let inner = self.script();
        script.set(name, inner.text);
        script.arguments.extend(inner.arguments);
    }
}

#[cfg(test)]
impl HostOperation {
    pub(crate) fn custom(text: &str, arguments: &[&str]) -> Self {
        Self::Custom { text: text.to_owned(), arguments: super::script::strings(arguments) }
    }

    /// The operation after shell functions that replace programs.
    pub(crate) fn with_stubs(&self, functions: &str) -> Self {
        let Script { text, arguments, .. } = self.script();
        Self::Custom { text: format!("{functions}\n{text}"), arguments }
    }
}
