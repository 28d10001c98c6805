//! The commands that act on the machine that runs them. Only the full binary has them.

use clap::Command;

/// Why a command must run on a host, and what to do instead.
#[derive(Clone, Copy, Debug)]
pub struct HostOnly {
    /// What it does, as the rest of a sentence that starts with the command.
    pub reason: &'static str,
    /// Where to run it, or the command that replaces it.
    pub advice: &'static str,
}

/// Looks up a top-level command. Returns `None` unless it is host-only.
pub fn find(name: &str) -> Option<HostOnly> {
    let reason = match name {
        "agent" => "runs the daemon on the local machine",
        "init" | "join" => "makes the local machine a member of a cluster",
        "rollout" => "replaces the containers of the local machine",
        "run" | "attach" | "detach" => "changes a network namespace of the local machine",
        "exec" | "capture" => "enters a network namespace of the local machine",
        "doctor" | "bugreport" => "examines the kernel and the files of the local machine",
        "restore" => "replaces the keys and the database of the local machine",
        "install" | "uninstall" => "changes the system files of the local machine",
        "teardown" => "removes interfaces and rules from the local machine",
        "demo" => "creates network namespaces on the local machine",
        "keeper" | "sandbox-exec" | "sandbox-check" | "sandbox-try" | "forward-stdio"
        | "api-stdio" | "patch-blocks" | "pre-remove" => "is a helper process on the local machine",
        _ => return None,
    };
    let advice = match name {
        "init" => "run it on the host, or use `overlayd node add --init USER@HOST`",
        "join" | "install" => "run it on the host, or use `overlayd node add USER@HOST`",
        "rollout" => "run it on the host, or use `overlayd up` for all hosts",
        "exec" => "run it on the host, or use `overlayd service exec SERVICE`",
        "demo" => "run it on a Linux machine that has the full overlayd binary",
        _ => "log in to the host and run it there",
    };
    Some(HostOnly { reason, advice })
}

/// The error message for a host-only command that `root` lacks.
pub(super) fn refusal(root: &Command, name: &str) -> Option<String> {
    let HostOnly { reason, advice } =
        find(name).filter(|_| root.find_subcommand(name).is_none())?;
    Some(format!(
        "`overlayd {name}` {reason}, so this client-only build does not have it\n  try: {advice}\n"
    ))
}
