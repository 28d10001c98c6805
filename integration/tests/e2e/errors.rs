//! Single-host errors: each says what failed, why and what to do, and leaves nothing behind.

use std::fs;
use std::net::UdpSocket;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Feature, Host, Job, Lab, Scenario, binary};

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new("errors::not_root", 1, not_root),
        Scenario::new("errors::no_nft", 1, no_nft),
        Scenario::new("errors::a_kernel_without_vxlan", 1, no_vxlan)
            .needs(&[&[Feature::NoVxlan], Feature::LAB].concat()),
        Scenario::new("errors::no_agent_runs", 1, no_agent_runs),
        Scenario::new("errors::not_in_a_cluster", 1, not_in_a_cluster),
        Scenario::new("errors::the_data_dir_is_not_writable", 1, data_dir_not_writable),
        Scenario::new("errors::the_gossip_port_is_taken", 1, gossip_port_taken),
        Scenario::new("errors::the_vxlan_port_is_taken", 1, vxlan_port_taken).full_tier(),
        Scenario::new("errors::a_second_agent_on_the_same_directories", 1, a_second_agent),
        Scenario::new("errors::a_misspelt_configuration", 1, a_misspelt_configuration),
        Scenario::new("errors::a_misspelt_command_is_a_usage_error", 1, usage_errors),
    ]
}

fn not_root(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    let before = host.traces()?;
    // Copy the binary to a place where the user `nobody` can execute it.
    let copy = lab.directory().join("overlayd");
    fs::copy(binary()?, &copy)?;
    fs::set_permissions(&copy, fs::Permissions::from_mode(0o755))?;
    let copy = copy.to_string_lossy().into_owned();
    for (args, code) in [
        (&["agent", "--data-dir", "/tmp", "--run-dir", "/tmp"][..], 1),
        (&["run", "--network", "app", "--", "true"], 125),
        (&["teardown"], 1),
        (&["demo"], 1),
    ] {
        let mut command = host.command("setpriv");
        command.args(["--reuid=65534", "--regid=65534", "--clear-groups", "--", &copy]).args(args);
        finish(host.spawn_command(command)?)?.explains(code, &["root"])?;
    }
    host.traces()?.same_as(&before)
}

fn no_nft(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    let before = host.traces()?;
    // Build a `PATH` that lacks one program.
    let bin = host.home().join("bin");
    fs::create_dir(&bin)?;
    for directory in ["/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin"]
    {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            if entry.file_name() != "nft" {
                // If the link exists, the earlier directory wins, as in a `PATH` lookup.
                let _ = symlink(entry.path(), bin.join(entry.file_name()));
            }
        }
    }
    let mut command = host.agent_command(&[])?;
    command.env("PATH", &bin);
    finish(host.spawn_command(command)?)?.explains(1, &["nft", "install", "nftables"])?;
    host.traces()?.same_as(&before)
}

fn no_vxlan(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    let before = host.traces()?;
    finish(host.spawn_agent(&[])?)?.explains(1, &["vxlan", "kernel"])?;
    host.traces()?.same_as(&before)
}

fn no_agent_runs(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    let before = host.traces()?;
    for (args, code) in [
        (&["status"][..], 1),
        (&["init"], 1),
        (&["join", "192.0.2.1"], 1),
        (&["node", "ls"], 1),
        (&["network", "create", "app"], 1),
        (&["run", "--network", "app", "--", "true"], 125),
    ] {
        host.overlayd(args)?.explains(code, &["agent", "overlayd agent", "systemctl"])?;
    }
    // A failed init must not leave a recovery key behind.
    ensure!(fs::read_dir(host.home())?.count() == 1, "a failed init left a file");
    host.traces()?.same_as(&before)
}

fn not_in_a_cluster(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    host.start_agent(&[])?;
    let before = host.settled_traces()?;
    ensure!(
        host.overlayd(&["status"])?.ok()?.contains("overlayd init"),
        "status does not say what to do"
    );
    for (args, code) in [
        (&["network", "create", "app"][..], 1),
        (&["network", "ls"], 1),
        (&["token", "create"], 1),
        (&["node", "leave"], 1),
        (&["run", "--network", "app", "--", "true"], 125),
    ] {
        host.overlayd(args)?.explains(code, &["overlayd init", "overlayd join"])?;
    }
    host.traces()?.same_as(&before)
}

fn data_dir_not_writable(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    let place = host.home().join("read-only");
    fs::create_dir(&place)?;
    let path = place.to_string_lossy().into_owned();
    host.exec(&["mount", "-t", "tmpfs", "-o", "ro", "tmpfs", &path])?;
    let before = host.traces()?;
    // Root bypasses permissions, so this needs a read-only filesystem.
    for data in [path.clone(), format!("{path}/below")] {
        let mut command = host.command(binary()?);
        command.args(["agent", "--data-dir", &data, "--run-dir"]).arg(host.run_dir());
        finish(host.spawn_command(command)?)?.explains(1, &[&data, "read-only", "--data-dir"])?;
    }
    host.traces()?.same_as(&before)
}

fn gossip_port_taken(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    let before = host.traces()?;
    let other = hold_port(host, 7947)?;
    finish(host.spawn_agent(&[])?)?.explains(1, &["7947", "python3", "--listen"])?;
    drop(other);
    host.traces()?.same_as(&before)?;

    // An existing member also needs the port, and can start once the port is free.
    lab.form_cluster()?;
    host.stop_agent()?;
    let other = hold_port(host, 7947)?;
    finish(host.spawn_agent(&[])?)?.explains(1, &["7947", "python3", "--listen"])?;
    drop(other);
    host.start_agent(&[])?;
    ensure!(host.json(&["status"])?["phase"] == "joined", "the identity is lost");
    Ok(())
}

fn vxlan_port_taken(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    let before = host.traces()?;
    let other = hold_port(host, 7948)?;
    finish(host.spawn_agent(&[])?)?.explains(1, &["7948", "doctor"])?;
    drop(other);
    host.traces()?.same_as(&before)?;

    // If the VXLAN port is taken later, setting up the network fails.
    lab.form_cluster()?;
    host.overlayd(&["network", "create", "app"])?.ok()?;
    let other = hold_port(host, 7948)?;
    host.overlayd(&["run", "--network", "app", "--", "true"])?.explains(125, &["7948"])?;
    ensure!(host.list(&["endpoint", "ls"])?.is_empty(), "a failed run left an endpoint");
    drop(other);
    host.overlayd(&["run", "--network", "app", "--", "true"])?.ok().map(drop)
}

fn a_second_agent(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    host.start_agent(&[])?;
    let before = host.settled_traces()?;
    finish(host.spawn_agent(&[])?)?.explains(1, &["another", "agent"])?;
    // The first agent is unaffected.
    host.overlayd(&["status"])?.ok()?;
    // `doctor` finds the agent even at a non-default path.
    let mut doctor = host.command(binary()?);
    doctor.arg("doctor").env_remove("OVERLAYD_SOCKET").env_remove("OVERLAYD_RUN_DIR");
    finish(host.spawn_command(doctor)?)?.prints(&["agent: running"])?;
    host.traces()?.same_as(&before)
}

fn a_misspelt_configuration(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    let before = host.traces()?;
    let file = host.home().join("bad.yaml");
    fs::write(&file, "name: h1\ndata_dri: /nowhere\n")?;
    let mut command = host.command(binary()?);
    command.arg("agent").arg("--config").arg(&file);
    finish(host.spawn_command(command)?)?.explains(1, &["bad.yaml:2:", "data_dri"])?;
    ensure!(
        !host.data_dir().exists() && !host.run_dir().exists(),
        "a misspelt configuration made directories"
    );
    host.traces()?.same_as(&before)
}

fn usage_errors(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    for args in [
        &["netwrok", "ls"][..],
        &["network", "create"],
        &["run", "--", "true"],
        &["node", "approve"],
        &["status", "--jsno"],
    ] {
        host.overlayd(args)?.explains(2, &["usage"])?;
    }
    host.overlayd(&["netwrok", "ls"])?.explains(2, &["network"])
}

/// Starts a process that binds the port and shows up as its owner.
pub(crate) fn hold_port(host: &Host, port: u16) -> Result<Job> {
    let mut command = host.command("python3");
    let script = format!(
        "import socket, time; s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); s.bind(('', {port})); print('held', flush=True); time.sleep(600)"
    );
    command.args(["-c", &script]);
    let mut job = host.spawn_command(command)?;
    job.expect_output("held", Duration::from_secs(10))?;
    let again =
        host.namespace().within(|| UdpSocket::bind(("0.0.0.0", port)).context("it is held"));
    ensure!(again.is_err(), "port {port} is free");
    Ok(job)
}

fn finish(job: Job) -> Result<integration::Finished> {
    job.wait(Duration::from_secs(20))
}
