//! Podman and containerd on hosts of the lab, with overlayd's plugins installed in each engine's
//! plugin directory.

mod lists;

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{
    Feature, Host, Job, Lab, Scenario, binary, eventually, eventually_equals, make_root,
};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::sandboxes::nothing_is_attached;

pub(crate) fn scenarios() -> Vec<Scenario> {
    let needs = |feature| [Feature::OVERLAY, &[feature]].concat();
    vec![
        Scenario::new("engines::podman", 2, |lab| podmans(lab, Backend::Cni))
            .full_tier()
            .needs(&needs(Feature::Podman)),
        Scenario::new("engines::podman_with_netavark", 2, |lab| podmans(lab, Backend::Netavark))
            .needs(&needs(Feature::Netavark)),
        Scenario::new("engines::lists_restrict_podman", 2, lists::podman)
            .needs(&needs(Feature::Podman)),
        Scenario::new("engines::containerd", 2, containerds)
            .full_tier()
            .needs(&needs(Feature::Docker)),
    ]
}

fn podmans(lab: &Lab, backend: Backend) -> Result<()> {
    lab.form_cluster()?;
    for (network, subnet) in [("app", "10.77.0.0/24"), ("other", "10.78.0.0/24")] {
        lab.host(1).overlayd(&["network", "create", network, "--subnet", subnet])?.ok()?;
        lab.host(2).expect_network(network)?;
    }
    let podman = |host| Podman::new(host, backend);
    let (one, two) = (podman(lab.host(1))?, podman(lab.host(2))?);

    let serve = ["image", "httpd", "-f", "-h", "/www"];
    let run = ["run", "-d", "--network", "app", "--stop-signal", "KILL", "--name", "Web"];
    let id = two.run(&[&run[..], &serve].concat())?;
    let curl = |name: &str| {
        let url = format!("http://{name}/");
        let fetch = ["run", "--rm", "--network", "app", "image", "curl", "-sS", "-m", "5", &url];
        one.run(&fetch)
    };
    for name in ["web", &id[..12]] {
        let page = curl(name)?;
        ensure!(page == "hello from h2", "{name}: {page}");
    }
    // Podman reports the container's network settings.
    let printed =
        two.run(&["inspect", "Web", "--format", "{{json .NetworkSettings.Networks.app}}"])?;
    let printed: Value = serde_json::from_str(&printed)?;
    let endpoint = lab.host(1).json(&["endpoint", "inspect", "app/web"])?;
    ensure!(endpoint["ips"][0] == printed["IPAddress"], "{endpoint}\n{printed}");
    ensure!(endpoint["mac"] == printed["MacAddress"], "{endpoint}\n{printed}");
    // The endpoint has an IPv6 address, but its host name does not.
    let hosts = two.run(&["exec", "Web", "busybox", "cat", "/etc/hosts"])?;
    let is_listed = |ip: &Value| ip.as_str().map(|address| hosts.contains(address));
    let listed = [&endpoint["ips"][0], &endpoint["ips"][1]].map(is_listed);
    ensure!(listed == [Some(true), Some(false)], "{endpoint}\n{hosts}");

    // Any container can be attached by name, and attaching is idempotent.
    one.run(&["run", "-d", "--network", "none", "--name", "lone", "image", "sleep", "600"])?;
    let attach = |flags: &[&str]| {
        let mut attach = lab.host(1).command(binary()?);
        attach.args(["attach", "-q", "--network", "app", "--container", "lone"]).args(flags);
        attach.envs(one.environment());
        lab.host(1).spawn_command(attach)
    };
    let once = || attach(&[])?.wait(TIMEOUT)?.ok();
    let (first, second) = (once()?, once()?);
    ensure!(first == second, "{first} and {second}");
    let url = format!("http://{}/", endpoint["ips"][0].as_str().context("no address")?);
    let talks = || {
        let page = one.run(&["exec", "lone", "curl", "-sS", "-m", "5", &url])?;
        ensure!(page == "hello from h2", "{page}");
        Ok(())
    };
    talks()?;

    // With --follow, a restarted container is reattached.
    let mut follower = attach(&["--follow"])?;
    let follows = |said: &str| said.contains(first.trim()).then_some(());
    follower.until("the same endpoint", TIMEOUT, follows)?;
    one.run(&["restart", "--time", "0", "lone"])?;
    eventually("it talks again", TIMEOUT, talks)?;
    follower.stop(Signal::TERM, TIMEOUT)?;
    talks()?;

    // A container on another host can reuse the name once the first is gone. Each backend has its
    // own syntax for a static address.
    let (environment, flags) = match backend {
        Backend::Cni => (&[("CNI_ARGS", "IP=10.77.0.9")][..], &[][..]),
        Backend::Netavark => (&[][..], &["--ip", "10.77.0.9"][..]),
    };
    one.run_with(environment, &[&run[..], flags, &serve].concat())?;
    let addresses: Vec<_> = own(lab.host(1))?.iter().map(|one| one["ips"][0].clone()).collect();
    ensure!(addresses.contains(&json!("10.77.0.9")), "{addresses:?}");
    ensure!(curl("web")? == "hello from h2");
    two.run(&["rm", "--force", "Web"])?;
    eventually_equals("the other one has the name", TIMEOUT, "hello from h1", || curl("web"))?;

    // A restarted container keeps its requested address. A killed one loses its endpoint.
    one.run_with(environment, &["restart", "Web"])?;
    if let Backend::Netavark = backend {
        one.run(&["network", "reload", "Web"])?;
    }
    let addresses: Vec<_> = own(lab.host(1))?.iter().map(|one| one["ips"][0].clone()).collect();
    ensure!(addresses.len() == 2 && addresses.contains(&json!("10.77.0.9")), "{addresses:?}");
    let pid = one.run(&["inspect", "Web", "--format", "{{.State.Pid}}"])?;
    lab.host(1).exec(&["kill", "-KILL", &pid])?;
    eventually("it is gone", TIMEOUT, || {
        let left = own(lab.host(1))?;
        ensure!(left.len() == 1, "{left:?}");
        Ok(())
    })?;

    let networks = match backend {
        Backend::Cni => "app,other",
        // Podman's default network also forwards the ports to the container.
        Backend::Netavark => "app,other,podman",
    };
    publishes(lab, &one, networks)?;

    // Removing containers does not block while the agent is down.
    one.run(&["start", "Web"])?;
    lab.host(1).kill_agent()?;
    one.run(&["rm", "--force", "--time", "0", "Web", "lone"])?;
    lab.host(1).start_agent(&[])?;
    for host in lab.hosts() {
        nothing_is_attached(host)?;
        host.expect_no_drift(TIMEOUT)?;
    }
    Ok(())
}

/// Podman binds published ports itself. They must forward to the running container, however many
/// networks it has.
fn publishes(lab: &Lab, podman: &Podman<'_>, networks: &str) -> Result<()> {
    let (host, other) = (lab.host(1), lab.host(2));
    let front = ["--name", "front", "--stop-signal", "KILL", "--network", networks];
    let serve = ["-p", "8080:80", "image", "httpd", "-f", "-h", "/www"];
    podman.run(&[&["run", "-d"], &front[..], &serve].concat())?;
    let at = host.address();
    let fetch = |from: &Host, address: &str| {
        from.exec(&["curl", "-sS", "-m", "5", &format!("http://{address}:8080/")])
    };
    let answers = || {
        for (from, address) in [(other, &*at), (host, &at), (host, "localhost")] {
            let page = fetch(from, address)?;
            ensure!(page == "hello from h1\n", "{address} from {}: {page}", from.name());
        }
        Ok(())
    };
    answers()?;
    let second = ["run", "--rm", "--network", "app", "-p", "8080:80", "image", "true"];
    let refusal = podman.run(&second).expect_err("the port is taken").to_string();
    ensure!(refusal.contains("8080"), "{refusal}");
    let address = ["inspect", "front", "--format", "{{.NetworkSettings.Networks.app.IPAddress}}"];
    let before = podman.run(&address)?;
    podman.run(&["restart", "front"])?;
    ensure!(podman.run(&address)? == before, "the address was {before}");
    answers()?;
    podman.run(&["rm", "--force", "--time", "0", "front"])?;
    ensure!(fetch(other, &at).is_err(), "the port leads somewhere still");
    podman.run(&second).map(drop)
}

fn containerds(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    lab.host(1).overlayd(&["network", "create", "app"])?.ok()?;
    let (one, two) = (Containerd::start(lab.host(1))?, Containerd::start(lab.host(2))?);
    two.run("web", true, &["httpd", "-f", "-h", "/www"])?;
    for name in ["default-web", "default-web.app"] {
        let page =
            one.run("ask", false, &["curl", "-sS", "-m", "5", &format!("http://{name}/")])?;
        ensure!(page == "hello from h2\n", "{name}: {page}");
    }
    nothing_is_attached(lab.host(1))?;

    // The plugin is not called when a container exits on its own.
    let tasks = two.ctr(&["task", "ls"])?;
    let pid = tasks.lines().find(|line| line.starts_with("web")).context("no such task")?;
    let pid = pid.split_whitespace().nth(1).context("no pid")?;
    lab.host(2).exec(&["kill", "-KILL", pid])?;
    nothing_is_attached(lab.host(2))?;
    two.ctr(&["task", "rm", "web"])?;
    two.ctr(&["container", "rm", "web"])?;

    // The endpoint of a killed task is removed too.
    two.run("web", true, &["sleep", "600"])?;
    two.ctr(&["task", "kill", "--signal", "KILL", "web"])?;
    nothing_is_attached(lab.host(2))?;
    for host in lab.hosts() {
        host.expect_no_drift(TIMEOUT)?;
    }
    Ok(())
}

/// Endpoints of a host.
fn own(host: &Host) -> Result<Vec<Value>> {
    let endpoints = host.list(&["endpoint", "ls"])?;
    Ok(endpoints.into_iter().filter(|endpoint| endpoint["node"] == host.name()).collect())
}

/// Puts the plugin and a configuration for each network into a directory for an engine to find.
fn install(host: &Host, directory: &Path, networks: &[&str]) -> Result<()> {
    fs::create_dir_all(directory.join("net.d"))?;
    fs::create_dir_all(directory.join("bin"))?;
    symlink(binary()?, directory.join("bin/overlayd-cni"))?;
    symlink(binary()?, directory.join("bin/overlayd-netavark"))?;
    for network in networks {
        // Name the socket in the configuration, because the engine's cleanup runs with a different
        // environment.
        let list = json!({
            "cniVersion": "1.0.0", "name": network,
            "plugins": [{
                "type": "overlayd-cni", "network": network, "socket": host.run_dir().join("api.sock"),
                "capabilities": {"portMappings": true},
            }],
        });
        fs::write(directory.join(format!("net.d/{network}.conflist")), list.to_string())?;
    }
    Ok(())
}

/// Podman's network backend.
#[derive(Clone, Copy, Debug)]
enum Backend {
    /// Before Podman 5.
    Cni,
    /// Podman 5 and later, with netavark's plugin protocol.
    Netavark,
}

/// A host's Podman, with its own storage.
struct Podman<'a> {
    host: &'a Host,
    home: PathBuf,
}

impl<'a> Podman<'a> {
    fn new(host: &'a Host, backend: Backend) -> Result<Self> {
        let home = host.home().join("podman");
        let podman = Self { host, home: home.clone() };
        let (network, by_cni) = match backend {
            Backend::Cni => (CNI, &["app", "other"][..]),
            Backend::Netavark => (NETAVARK, &[][..]),
        };
        install(host, &home, by_cni)?;
        let containers = format!("{CONTAINERS}{network}");
        for (file, text) in [("containers.conf", &*containers), ("storage.conf", STORAGE)] {
            fs::write(home.join(file), text.replace("HOME", &home.display().to_string()))?;
        }
        if let Backend::Netavark = backend {
            let socket = format!("socket={}", host.run_dir().join("api.sock").display());
            for name in ["app", "other"] {
                let driver = ["--driver", "overlayd-netavark", "--opt", &socket, name];
                podman.run(&[&["network", "create"], &driver[..]].concat())?;
            }
        }
        let root = home.join("image");
        make_root(host, &root)?;
        podman.run(&["import", "--quiet", &podman.packed(&root)?, "image"])?;
        Ok(podman)
    }

    fn packed(&self, root: &Path) -> Result<String> {
        let archive = self.home.join("image.tar").display().to_string();
        let root = root.display().to_string();
        self.host.exec(&["tar", "-C", &root, "-cf", &archive, "."])?;
        Ok(archive)
    }

    fn run(&self, args: &[&str]) -> Result<String> {
        self.run_with(&[], args)
    }

    fn run_with(&self, environment: &[(&str, &str)], args: &[&str]) -> Result<String> {
        let mut command = self.host.command("podman");
        command.envs(self.environment()).envs(environment.iter().copied()).args(args);
        let done = self.host.spawn_command(command)?.wait(TIMEOUT)?.ok()?;
        Ok(done.trim().to_owned())
    }

    /// The variables that point Podman to this host's configuration.
    fn environment(&self) -> [(&'static str, PathBuf); 2] {
        [
            ("CONTAINERS_CONF", self.home.join("containers.conf")),
            ("CONTAINERS_STORAGE_CONF", self.home.join("storage.conf")),
        ]
    }
}

impl Drop for Podman<'_> {
    fn drop(&mut self) {
        // Best effort: the lab cleans up any leftovers.
        let _ = self.run(&["rm", "--all", "--force", "--time", "0"]);
    }
}

/// A host's containerd. Dropping it stops the daemon and its containers.
struct Containerd<'a> {
    host: &'a Host,
    home: PathBuf,
    daemon: Option<Job>,
}

impl<'a> Containerd<'a> {
    fn start(host: &'a Host) -> Result<Self> {
        let home = host.home().join("containerd");
        install(host, &home, &["app"])?;
        fs::create_dir(home.join("mounted"))?;
        fs::write(home.join("mounted/overlayd-cni"), "")?;
        let root = home.join("image");
        make_root(host, &root)?;
        // `ctr` uses the image's resolv.conf.
        fs::write(root.join("etc/resolv.conf"), "nameserver 127.0.0.11\n")?;
        let mut engine = Self { host, home, daemon: None };
        fs::write(
            engine.home.join("config.toml"),
            "version = 2\ndisabled_plugins = [\"io.containerd.grpc.v1.cri\"]\n",
        )?;
        let mut command = host.command("containerd");
        command.arg("--config").arg(engine.home.join("config.toml"));
        command.arg("--address").arg(engine.socket());
        command.arg("--root").arg(engine.home.join("data"));
        command.arg("--state").arg(engine.home.join("run"));
        let mut job = host.spawn_command(command)?;
        eventually("containerd answers", TIMEOUT, || {
            ensure!(job.is_running()?, "it ended: {}", job.stderr());
            engine.ctr(&["version"])
        })?;
        engine.daemon = Some(job);
        Ok(engine)
    }

    fn run(&self, name: &str, stays: bool, words: &[&str]) -> Result<String> {
        let root = self.home.join("image").display().to_string();
        let how = if stays { "--detach" } else { "--rm" };
        self.ctr(
            &[&["run", "--cni", "--env", "PATH=/bin", how, "--rootfs", &root, name], words]
                .concat(),
        )
    }

    /// Runs `ctr` with this host's plugin mounted at its fixed plugin path.
    fn ctr(&self, args: &[&str]) -> Result<String> {
        let home = self.home.display();
        // The binary may be in a directory that a tmpfs hides, so it is mounted elsewhere first.
        let script = format!(
            "set -e
             mount --bind {home}/bin/overlayd-cni {home}/mounted/overlayd-cni
             for m in /etc /opt /var/lib; do mount -t tmpfs none $m; mkdir $m/cni; done
             ln -s {home}/net.d /etc/cni/net.d
             ln -s {home}/mounted /opt/cni/bin
             exec ctr --address {home}/socket \"$@\""
        );
        let mut command = self.host.command("unshare");
        command.args(["--mount", "sh", "-c", &script, "sh"]).args(args);
        self.host.spawn_command(command)?.wait(TIMEOUT)?.ok()
    }

    fn socket(&self) -> PathBuf {
        self.home.join("socket")
    }
}

impl Drop for Containerd<'_> {
    fn drop(&mut self) {
        if let Some(daemon) = self.daemon.take() {
            // Best effort: the lab cleans up any leftovers.
            for task in self.ctr(&["task", "ls", "--quiet"]).unwrap_or_default().lines() {
                let _ = self.ctr(&["task", "rm", "--force", task]);
            }
            let _ = daemon.stop(Signal::TERM, TIMEOUT);
        }
    }
}

/// The timeout for engines, which are slow to start.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Podman's configuration. The machine may lack systemd, cgroup v2, or permission to raise limits.
const CONTAINERS: &str = r#"
[containers]
default_ulimits = ["nofile=1024:1024", "nproc=1024:1024"]
log_driver = "k8s-file"
[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
lock_type = "file"
runtime = "runc"
tmp_dir = "HOME/tmp"
[network]
network_config_dir = "HOME/net.d"
"#;
const CNI: &str = r#"
cni_plugin_dirs = ["HOME/bin"]
network_backend = "cni"
"#;
const NETAVARK: &str = r#"
netavark_plugin_dirs = ["HOME/bin"]
network_backend = "netavark"
"#;
const STORAGE: &str = r#"
[storage]
driver = "vfs"
graphroot = "HOME/data"
runroot = "HOME/run"
"#;
