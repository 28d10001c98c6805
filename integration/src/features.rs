//! Detects what the machine supports. A test that needs more is reported as ignored, with the
//! reason.

use std::collections::BTreeMap;
use std::fmt;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use anyhow::{Context, Result, ensure};

use crate::namespace::Namespace;
use crate::owner::Owner;
use crate::process::{self, run};
use crate::release::{Release, binary, target_directory};

/// Something that a test needs of the machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Feature {
    /// Root privileges.
    Root,
    /// The programs that the lab uses.
    Programs,
    /// Real servers and load generators.
    Servers,
    /// Chromium and its WebDriver server.
    Browser,
    /// Network namespaces, veth pairs and bridges.
    Namespaces,
    /// nft tables of the bridge family, with sets.
    NftBridge,
    /// VXLAN devices.
    Vxlan,
    /// Third-party firewalls: Docker's, firewalld, ufw, and both iptables backends.
    Firewalls,
    /// Docker, and the programs in the test image.
    Docker,
    /// Docker 28 or later, as `integration/docker.sh` unpacks it.
    CurrentDocker,
    /// Traefik, as `integration/traefik.sh` downloads it.
    Traefik,
    /// Pebble, an ACME server for tests, and OpenSSL.
    Pebble,
    /// etcd and its client.
    Etcd,
    /// C compilers for glibc and for musl.
    Compilers,
    /// OpenSSH's client, and its server as `integration/sshd.sh` unpacks it.
    Ssh,
    /// HAProxy, and keepalived and Tinyproxy as `integration/recipes.sh` unpacks them.
    Recipes,
    /// sops and age, as `integration/recipes.sh` downloads them.
    Sops,
    /// Debian's packaging tools, systemd, and tools to check man pages and shell completions.
    Packages,
    /// systemd, to boot in namespaces.
    Systemd,
    /// Podman before version 5, which uses CNI, and the programs in the test image.
    Podman,
    /// Podman 5 or later, which uses netavark, and the programs in the test image. A machine has
    /// only one Podman version.
    Netavark,
    /// WireGuard in the kernel.
    Wireguard,
    /// VLAN and ipvlan interfaces.
    Ipvlan,
    /// The virtio NICs that `integration/guest.sh --bridge` gives its guest.
    Virtio,
    /// QEMU, and Debian's packaging tools to get the guest kernel.
    Guest,
    /// A git URL in `OVERLAYD_TEST_GIT_URL`, which enables the test that builds overlayd with
    /// `cargo install`.
    GitUrl,
    /// A duration in `OVERLAYD_SOAK_MINUTES`, which `integration/soak.sh` sets.
    Soak,
    /// A dynamically linked binary under test. libfaketime cannot set the clock of a static one.
    FakeClock,
    /// The binary of a released commit.
    Released(Release),
    /// A kernel *without* VXLAN, to test that error.
    NoVxlan,
}

impl Feature {
    /// The features that every lab needs.
    pub const LAB: &[Self] = &[Self::Root, Self::Programs, Self::Namespaces, Self::NftBridge];

    /// The features that a lab with agents needs.
    pub const OVERLAY: &[Self] =
        &[Self::Root, Self::Programs, Self::Namespaces, Self::NftBridge, Self::Vxlan];

    /// The features that a lab with agents and real servers needs.
    pub const SERVICES: &[Self] = &[
        Self::Root,
        Self::Programs,
        Self::Servers,
        Self::Namespaces,
        Self::NftBridge,
        Self::Vxlan,
    ];
}

impl fmt::Display for Feature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Root => "root",
            Self::Programs => "programs",
            Self::Servers => "servers",
            Self::Browser => "browser",
            Self::Namespaces => "namespaces",
            Self::NftBridge => "nft-bridge",
            Self::Vxlan => "vxlan",
            Self::Firewalls => "firewalls",
            Self::Docker => "docker",
            Self::CurrentDocker => "current-docker",
            Self::Traefik => "traefik",
            Self::Pebble => "pebble",
            Self::Etcd => "etcd",
            Self::Compilers => "compilers",
            Self::Ssh => "ssh",
            Self::Recipes => "recipes",
            Self::Sops => "sops",
            Self::Packages => "packages",
            Self::Systemd => "systemd",
            Self::Podman => "podman",
            Self::Netavark => "netavark",
            Self::Wireguard => "wireguard",
            Self::Ipvlan => "ipvlan",
            Self::Virtio => "virtio",
            Self::Guest => "guest",
            Self::GitUrl => "git-url",
            Self::Soak => "soak",
            Self::FakeClock => "fake-clock",
            Self::Released(release) => release.commit(),
            Self::NoVxlan => "no-vxlan",
        })
    }
}

/// The first of `needed` that the machine lacks, and why. Probes once per process.
pub fn missing(needed: &[Feature]) -> Option<(Feature, String)> {
    static PROBED: OnceLock<BTreeMap<Feature, String>> = OnceLock::new();
    let lacking = PROBED.get_or_init(probe);
    needed.iter().find_map(|&feature| {
        let on_demand = || other_podman(feature).or_else(|| static_binary(feature));
        Some((feature, lacking.get(&feature).cloned().or_else(on_demand)?))
    })
}

/// Whether `OVERLAYD_TEST_EXPECT` requires this feature, which makes its absence a failure. The
/// variable is a comma-separated list, or `all`. `all` excludes `no-vxlan`, `netavark`,
/// `wireguard`, `ipvlan`, `virtio`, `git-url`, `soak` and `fake-clock`.
pub(crate) fn is_expected(feature: Feature) -> bool {
    let expected = std::env::var("OVERLAYD_TEST_EXPECT").unwrap_or_default();
    let others = [
        Feature::NoVxlan,
        Feature::Netavark,
        Feature::Wireguard,
        Feature::Ipvlan,
        Feature::Virtio,
        Feature::GitUrl,
        Feature::Soak,
        Feature::FakeClock,
    ];
    let of_all = !others.contains(&feature);
    expected.split(',').any(|name| name == feature.to_string() || (name == "all" && of_all))
}

fn probe() -> BTreeMap<Feature, String> {
    let mut lacking = BTreeMap::new();
    if let Err(error) = Release::Previous.binary() {
        lacking.insert(Feature::Released(Release::Previous), format!("{error:#}"));
    }
    if let Err(error) = current_docker_programs() {
        lacking.insert(Feature::CurrentDocker, format!("{error:#}"));
    }
    if let Err(error) = traefik_binary() {
        lacking.insert(Feature::Traefik, format!("{error:#}"));
    }
    if let Err(error) = recipe_program("keepalived").and(recipe_program("tinyproxy")) {
        lacking.insert(Feature::Recipes, format!("{error:#}"));
    }
    if let Err(error) = recipe_program("sops").and(recipe_program("age-keygen")) {
        lacking.insert(Feature::Sops, format!("{error:#}"));
    }
    if let Err(error) = sshd_root() {
        lacking.insert(Feature::Ssh, format!("{error:#}"));
    }
    if std::env::var_os("OVERLAYD_TEST_GIT_URL").is_none() {
        lacking.insert(Feature::GitUrl, "a full build: set OVERLAYD_TEST_GIT_URL".to_owned());
    }
    if std::env::var_os("OVERLAYD_SOAK_MINUTES").is_none() {
        lacking.insert(Feature::Soak, "needs integration/soak.sh".to_owned());
    }
    if !Path::new("/sys/class/net/ovt-nic1").exists() {
        lacking.insert(Feature::Virtio, "runs only in the QEMU guest".to_owned());
    }
    if !rustix::process::geteuid().is_root() {
        for feature in [
            Feature::Root,
            Feature::Namespaces,
            Feature::NftBridge,
            Feature::Vxlan,
            Feature::Firewalls,
            Feature::Docker,
            Feature::Packages,
            Feature::Systemd,
            Feature::Podman,
            Feature::Netavark,
            Feature::Wireguard,
            Feature::Ipvlan,
            Feature::Guest,
            Feature::NoVxlan,
        ] {
            lacking.insert(feature, "not root".to_owned());
        }
        return lacking;
    }
    for (feature, programs) in [
        (Feature::Programs, PROGRAMS),
        (Feature::Servers, SERVERS),
        (Feature::Browser, BROWSER),
        (Feature::Firewalls, FIREWALLS),
        (Feature::Docker, DOCKER),
        (Feature::Ssh, SSH),
        (Feature::Pebble, PEBBLE),
        (Feature::Etcd, ETCD),
        (Feature::Compilers, COMPILERS),
        (Feature::Recipes, RECIPES),
        (Feature::Packages, PACKAGES),
        (Feature::Systemd, SYSTEMD),
        (Feature::Podman, PODMAN),
        (Feature::Netavark, PODMAN),
        (Feature::Guest, GUEST),
    ] {
        let mut absent: Vec<&str> =
            programs.iter().copied().filter(|program| !is_installed(program)).collect();
        if feature == Feature::Servers && postgres_programs().is_none() {
            absent.push("postgres");
        }
        if !absent.is_empty() {
            lacking.insert(feature, format!("not installed: {}", absent.join(", ")));
        }
    }
    match probe_in_namespace() {
        Err(error) => {
            for feature in [
                Feature::Namespaces,
                Feature::NftBridge,
                Feature::Vxlan,
                Feature::Wireguard,
                Feature::Ipvlan,
            ] {
                lacking.insert(feature, format!("{error:#}"));
            }
        }
        Ok([bridge, vxlan, wireguard, ipvlan]) => {
            if let Err(error) = ipvlan {
                lacking.insert(Feature::Ipvlan, format!("{error:#}"));
            }
            if let Err(error) = wireguard {
                lacking.insert(Feature::Wireguard, format!("{error:#}"));
            }
            if let Err(error) = bridge {
                lacking.insert(Feature::NftBridge, format!("{error:#}"));
            }
            match vxlan {
                Ok(()) => {
                    drop(lacking.insert(Feature::NoVxlan, "this kernel has VXLAN".to_owned()))
                }
                Err(error) => drop(lacking.insert(Feature::Vxlan, format!("{error:#}"))),
            }
        }
    }
    lacking
}

/// Probes kernel features in a temporary namespace.
fn probe_in_namespace() -> Result<[Result<()>; 4]> {
    struct Probe(String);
    impl Drop for Probe {
        fn drop(&mut self) {
            // This fails if the namespace was never created.
            let _ = run("ip", ["netns", "del", &self.0]);
        }
    }
    let probe = Probe(Owner::next()?.namespace("probe"));
    let namespace = Namespace::create(&probe.0).context("no network namespaces")?;
    namespace.ip(&["link", "add", "b0", "type", "bridge"]).context("no bridges")?;
    namespace
        .ip(&["link", "add", "v0", "type", "veth", "peer", "name", "v1"])
        .context("no veth pairs")?;
    let script = "add table bridge t; add set bridge t s { type ifname . ifname; }; \
        add chain bridge t c { type filter hook forward priority 0; }";
    let bridge = process::output(namespace.command("nft").arg(script))
        .context("no nft in bridges")
        .map(drop);
    let vxlan = namespace
        .ip(&["link", "add", "x0", "type", "vxlan", "id", "1", "dstport", "7948"])
        .context("no VXLAN")
        .map(drop);
    let wireguard =
        namespace.ip(&["link", "add", "w0", "type", "wireguard"]).context("no WireGuard").map(drop);
    let ipvlan =
        ["link add link v0 name v0.9 type vlan id 9", "link add link v0.9 name i0 type ipvlan"]
            .into_iter()
            .try_for_each(|line| namespace.ip(&line.split(' ').collect::<Vec<_>>()).map(drop))
            .context("no VLANs, or no ipvlan");
    Ok([bridge, vxlan, wireguard, ipvlan])
}

/// Why the installed Podman does not provide `feature`. Podman is slow to start, so this check runs
/// only for tests that need Podman.
fn other_podman(feature: Feature) -> Option<String> {
    if !matches!(feature, Feature::Podman | Feature::Netavark) {
        return None;
    }
    let output = process::output(Command::new("podman").arg("--version")).ok()?;
    let version = output.split_whitespace().last()?;
    let uses_cni = version.split('.').next()?.parse::<u32>().ok()? < 5;
    (uses_cni != (feature == Feature::Podman)).then(|| format!("this is Podman {version}"))
}

/// Why the binary under test does not provide `feature`.
fn static_binary(feature: Feature) -> Option<String> {
    if feature != Feature::FakeClock {
        return None;
    }
    let libraries = Command::new("ldd").arg(binary().ok()?).output().ok()?.stdout;
    let is_dynamic = String::from_utf8_lossy(&libraries).contains("libc.so");
    (!is_dynamic).then(|| "libfaketime has no effect on a static binary".to_owned())
}

fn is_installed(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|directory| directory.join(program).is_file())
}

const PROGRAMS: &[&str] = &[
    "bridge", "curl", "dig", "ethtool", "getent", "ip", "named", "nft", "nsenter", "ping",
    "python3", "setpriv", "ss", "sysctl", "tcpdump",
];

const SERVERS: &[&str] = &["iperf3", "nginx", "psql", "redis-server", "wrk"];

const BROWSER: &[&str] = &["chromedriver", "chromium"];

const DOCKER: &[&str] = &[
    "busybox",
    "containerd",
    "ctr",
    "curl",
    "/usr/bin/docker",
    "docker-compose",
    "dockerd",
    "ldd",
    "mount",
    "tar",
    "unshare",
];

const SSH: &[&str] = &["/usr/bin/ssh", "flock", "pivot_root", "setpriv", "ssh-keygen"];

const PEBBLE: &[&str] = &["openssl", "pebble", "pebble-challtestsrv"];

const ETCD: &[&str] = &["etcd", "etcdctl"];

const COMPILERS: &[&str] = &["gcc", "musl-gcc"];

const RECIPES: &[&str] = &["haproxy"];

const PACKAGES: &[&str] = &[
    "/lib/systemd/systemd",
    "bash",
    "busybox",
    "dpkg-deb",
    "fish",
    "gzip",
    "man",
    "rpmbuild",
    "strip",
    "systemd-analyze",
    "unshare",
    "zsh",
];

const SYSTEMD: &[&str] = &["/lib/systemd/systemd", "busybox", "dpkg-deb", "strip", "unshare"];

const PODMAN: &[&str] = &["busybox", "conmon", "curl", "ldd", "podman", "runc", "tar"];

const GUEST: &[&str] = &["apt-get", "busybox", "dpkg-deb", "qemu-system-x86_64"];

const FIREWALLS: &[&str] = &[
    "dbus-daemon",
    "docker",
    "dockerd",
    "firewall-cmd",
    "iptables-legacy",
    "iptables-nft",
    "ufw",
    "unshare",
];

/// Fails if the first missing feature is one that `OVERLAYD_TEST_EXPECT` requires.
pub(crate) fn check(needed: &[Feature]) -> Result<()> {
    match missing(needed) {
        Some((feature, why)) => {
            ensure!(!is_expected(feature), "OVERLAYD_TEST_EXPECT promises {feature}, but: {why}");
            Ok(())
        }
        None => Ok(()),
    }
}

/// The directory of alternative Docker and containerd binaries, from `OVERLAYD_TEST_DOCKER`.
pub(crate) fn docker_programs() -> Option<PathBuf> {
    std::env::var_os("OVERLAYD_TEST_DOCKER").map(PathBuf::from)
}

/// The directory with the programs of Docker 28 or later: [`docker_programs`] if they are that new,
/// else `target/docker/bin`.
pub(crate) fn current_docker_programs() -> Result<PathBuf> {
    let is_current = |programs: &PathBuf| {
        let version = process::output(Command::new(programs.join("dockerd")).arg("--version"));
        let version = version.unwrap_or_default();
        let major = version.split(|c: char| !c.is_ascii_digit()).find_map(|n| n.parse().ok());
        major >= Some(28_u32)
    };
    if let Some(programs) = docker_programs().filter(is_current) {
        return Ok(programs);
    }
    let programs = target_directory()?.join("docker/bin");
    ensure!(programs.is_dir(), "no Docker 28 or later: run integration/docker.sh");
    Ok(programs)
}

/// The path of Traefik.
///
/// # Errors
/// Traefik has not been downloaded.
pub fn traefik_binary() -> Result<PathBuf> {
    let path = target_directory()?.join("traefik/bin/traefik");
    ensure!(path.is_file(), "no Traefik: install micromamba and run integration/traefik.sh");
    Ok(path)
}

/// The path of `keepalived` or `tinyproxy`.
///
/// # Errors
/// The program has not been unpacked.
pub fn recipe_program(name: &str) -> Result<PathBuf> {
    let path = target_directory()?.join("recipes").join(name);
    ensure!(path.is_file(), "no {name}: run integration/recipes.sh");
    Ok(path)
}

/// The directory into which OpenSSH's server is unpacked.
///
/// # Errors
/// It has not been unpacked.
pub fn sshd_root() -> Result<PathBuf> {
    let root = target_directory()?.join("sshd");
    ensure!(root.is_dir(), "no SSH server: run integration/sshd.sh");
    Ok(root)
}

/// The binary directory of the newest PostgreSQL installed on Debian.
pub(crate) fn postgres_programs() -> Option<PathBuf> {
    let versions = fs::read_dir("/usr/lib/postgresql").ok()?.flatten();
    let programs = versions.map(|version| version.path().join("bin"));
    programs.filter(|bin| bin.join("postgres").is_file()).max()
}
