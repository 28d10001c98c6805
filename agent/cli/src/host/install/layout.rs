//! The files of an installation, except the manual. Packages, the tarball and `overlayd install`
//! all get them from here.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::{OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;
use config::DEFAULT_CONFIG;
use keeper::paths::allow_missing;

use super::programs::{require, run};

/// Where the files are.
pub(super) struct Layout {
    /// The directory that stands for `/`.
    root: PathBuf,
    /// An absolute path, as the installed system sees it.
    prefix: PathBuf,
}

impl Layout {
    /// The default prefix is that of the current installation, so that an upgrade replaces its
    /// files.
    pub(super) fn new(root: Option<&Path>, prefix: Option<&Path>) -> Self {
        let mut layout =
            Self { root: root.unwrap_or(Path::new("/")).into(), prefix: "/usr".into() };
        if let Some(prefix) = prefix.map(Path::to_owned).or_else(|| layout.installed_prefix()) {
            layout.prefix = prefix;
        }
        layout
    }

    /// Reads the current installation's prefix from the netavark link. The CNI links are less
    /// reliable, because administrators often manage those directories themselves.
    fn installed_prefix(&self) -> Option<PathBuf> {
        let target = fs::read_link(self.in_root(NETAVARK_LINK)).ok()?;
        let prefix = target.parent()?.parent()?;
        (prefix.is_absolute() && prefix.join(BINARY) == target).then(|| prefix.to_owned())
    }

    pub(super) fn binary(&self) -> PathBuf {
        self.in_prefix(BINARY)
    }

    /// The current installation's binary, if this prefix has none.
    pub(super) fn binary_elsewhere(&self) -> Option<PathBuf> {
        let current = Self::new(Some(&self.root), None).binary();
        (!self.binary().exists() && current.exists()).then_some(current)
    }

    pub(super) fn unit(&self, name: &str) -> PathBuf {
        self.in_prefix("lib/systemd/system").join(name)
    }

    /// Writes all files, replacing those of an earlier installation. An existing configuration is
    /// kept.
    pub(super) fn write(&self, binary: &Path) -> anyhow::Result<()> {
        // This step runs the new binary, so it comes first. A binary that cannot run on this host
        // then fails before it replaces a working one.
        self.write_completions(binary)?;
        self.write_man_pages(binary)?;

        let source = File::open(binary);
        let source = source.with_context(|| format!("cannot read {}", binary.display()))?;
        write_file(&self.binary(), source, 0o755)?;
        let installed = self.prefix.join(BINARY);
        for link in PLUGIN_LINKS {
            replace(&self.in_root(link), |new| symlink(&installed, new))?;
        }
        for (name, text) in UNITS {
            let text = text.replace("/usr/bin/overlayd", &installed.to_string_lossy());
            write_file(&self.unit(name), text.as_bytes(), 0o644)?;
        }
        write_file(&self.in_root(NETWORKD_DROP_IN), NETWORKD.as_bytes(), 0o644)?;
        self.write_docs(binary)?;
        let config = self.in_root(DEFAULT_CONFIG);
        if config.symlink_metadata().is_err() {
            write_file(&config, CONFIG.as_bytes(), 0o644)?;
        }
        Ok(())
    }

    /// Removes whichever of the files exist. The configuration is only removed with `purge`.
    pub(super) fn remove(&self, purge: bool) -> anyhow::Result<()> {
        let docs = self.in_prefix(DOC_DIR);
        removed(&docs, fs::remove_dir_all(&docs))?;
        let config = self.in_root(DEFAULT_CONFIG);
        let mut files = self.manual_pages(".1.gz")?;
        files.extend([BASH, ZSH, ZSH_DEBIAN, FISH].map(|path| self.in_prefix(path)));
        files.extend(UNITS.map(|(name, _)| self.unit(name)));
        files.push(self.in_root(NETWORKD_DROP_IN));
        if purge {
            files.push(config.clone());
        }
        files.extend(PLUGIN_LINKS.map(|link| self.in_root(link)));
        files.extend(self.previous_binaries());
        files.push(self.binary());
        for file in files {
            removed(&file, fs::remove_file(&file))?;
        }
        // The directory stays if it holds the configuration or the administrator's own files.
        let _ = config.parent().map(fs::remove_dir);
        Ok(())
    }

    /// The binaries that an interrupted `node upgrade` has kept.
    fn previous_binaries(&self) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.in_prefix("bin")).into_iter().flatten().flatten();
        entries
            .filter(|entry| entry.file_name().to_string_lossy().starts_with(".overlayd-previous."))
            .map(|entry| entry.path())
            .collect()
    }

    fn write_completions(&self, binary: &Path) -> anyhow::Result<()> {
        let debian = self.prefix == Path::new("/usr") && require("dpkg", "dpkg").is_ok();
        let zsh = if debian { ZSH_DEBIAN } else { ZSH };
        for (shell, path) in [("bash", BASH), ("zsh", zsh), ("fish", FISH)] {
            let script = run(Command::new(binary).args(["completions", shell]))?;
            write_file(&self.in_prefix(path), script.as_slice(), 0o644)?;
        }
        Ok(())
    }

    fn write_man_pages(&self, binary: &Path) -> anyhow::Result<()> {
        // Remove the old pages, because the installed version may have had other commands.
        for page in self.manual_pages(".1.gz")? {
            removed(&page, fs::remove_file(&page))?;
        }
        run(Command::new(binary).args(["man", "--dir"]).arg(self.in_prefix(MAN_DIR)))?;
        run(Command::new("gzip").args(["-9nf", "--"]).args(self.manual_pages(".1")?)).map(drop)
    }

    /// The files `overlayd<suffix>` and `overlayd-*<suffix>` in the directory of man pages.
    fn manual_pages(&self, suffix: &str) -> anyhow::Result<Vec<PathBuf>> {
        let dir = self.in_prefix(MAN_DIR);
        let entries = match fs::read_dir(&dir).and_then(Iterator::collect::<io::Result<Vec<_>>>) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            entries => entries.with_context(|| format!("cannot read {}", dir.display()))?,
        };
        let is_ours = |entry: &&fs::DirEntry| {
            let name = entry.file_name();
            let page = name.to_str().and_then(|name| name.strip_suffix(suffix));
            page.is_some_and(|page| page == "overlayd" || page.starts_with("overlayd-"))
        };
        Ok(entries.iter().filter(is_ours).map(fs::DirEntry::path).collect())
    }

    /// Writes the licence, the schema and the examples. The packages and the tarball's `install.sh`
    /// add the manual to the same directory.
    fn write_docs(&self, binary: &Path) -> anyhow::Result<()> {
        let docs = self.in_prefix(DOC_DIR);
        // The manual and the examples of the binary that is replaced may describe another version.
        if fs::canonicalize(binary)? != fs::canonicalize(self.binary())? {
            for directory in ["docs", "examples"].map(|name| docs.join(name)) {
                removed(&directory, fs::remove_dir_all(&directory))?;
            }
            for name in ["README.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md"] {
                let page = docs.join(name);
                removed(&page, fs::remove_file(&page))?;
            }
        }
        for (name, text) in DOCS.iter().chain(EXAMPLES) {
            let mode = if text.starts_with("#!") { 0o755 } else { 0o644 };
            write_file(&docs.join(name), text.as_bytes(), mode)?;
        }
        Ok(())
    }

    fn in_root(&self, path: impl AsRef<Path>) -> PathBuf {
        let path = path.as_ref();
        self.root.join(path.strip_prefix("/").unwrap_or(path))
    }

    fn in_prefix(&self, path: &str) -> PathBuf {
        self.in_root(self.prefix.join(path))
    }
}

fn write_file(path: &Path, mut content: impl Read, mode: u32) -> anyhow::Result<()> {
    replace(path, |new| {
        let mut file = File::options().write(true).create_new(true).mode(mode).open(new)?;
        io::copy(&mut content, &mut file)?;
        file.sync_all()
    })
}

/// Creates the file under a temporary name and renames it, so that `path` always holds either the
/// old file or the new one, even after a crash.
fn replace(path: &Path, create: impl FnOnce(&Path) -> io::Result<()>) -> anyhow::Result<()> {
    let new = path.with_added_extension("new");
    removed(&new, fs::remove_file(&new))?;
    let result = path.parent().map_or(Ok(()), fs::create_dir_all);
    let result = result.and_then(|()| create(&new)).and_then(|()| fs::rename(&new, path));
    if result.is_err() {
        let _ = fs::remove_file(&new);
    }
    result.with_context(|| format!("cannot write {}", path.display()))
}

/// The result of a removal, where a missing file is a success.
fn removed(path: &Path, result: io::Result<()>) -> anyhow::Result<()> {
    allow_missing(result).with_context(|| format!("cannot remove {}", path.display()))
}

const BINARY: &str = "bin/overlayd";
const DOC_DIR: &str = "share/doc/overlayd";
const MAN_DIR: &str = "share/man/man1";
const BASH: &str = "share/bash-completion/completions/overlayd";
const FISH: &str = "share/fish/vendor_completions.d/overlayd.fish";
const ZSH: &str = "share/zsh/site-functions/_overlayd";
/// The path of the zsh completions on Debian, whose zsh does not read `site-functions` below
/// `/usr`.
const ZSH_DEBIAN: &str = "share/zsh/vendor-completions/_overlayd";

/// This path ignores the prefix, because systemd-networkd searches only fixed directories.
const NETWORKD_DROP_IN: &str = "/usr/lib/systemd/networkd.conf.d/10-overlayd.conf";

const NETAVARK_LINK: &str = "/usr/lib/netavark/overlayd-netavark";
/// The symbolic links through which container engines find the plugins. containerd, nerdctl and
/// Nomad search the directory of the first link. The second link is beside Debian's CNI plugins.
/// Podman searches all three directories.
const PLUGIN_LINKS: [&str; 3] =
    ["/opt/cni/bin/overlayd-cni", "/usr/lib/cni/overlayd-cni", NETAVARK_LINK];

/// The text of a file, by its path from the root of the repository.
macro_rules! embed {
    ($($part:literal),+) => {
        include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../", $($part),+))
    };
}

/// The names and texts of files in one directory of the repository.
macro_rules! embed_all {
    ($dir:literal: $($name:literal),+) => {
        [$(($name, embed!($dir, $name))),+]
    };
}

const CONFIG: &str = embed!("deploy/config.yaml");
const NETWORKD: &str = embed!("deploy/networkd.conf");
const UNITS: [(&str, &str); 3] = embed_all!("deploy/systemd/":
    "overlayd.service",
    "overlayd-drain.service",
    "overlayd-keeper.service"
);
const DOCS: &[(&str, &str)] = &[
    ("copyright", embed!("LICENSE")),
    ("overlayd.schema.json", embed!("deploy/overlayd.schema.json")),
];
const EXAMPLES: &[(&str, &str)] = &embed_all!("deploy/":
    "examples/gateway/Dockerfile",
    "examples/gateway/compose.yaml",
    "examples/gateway/gateway",
    "examples/grafana/overlayd.json",
    "examples/guestbook/api/Dockerfile",
    "examples/guestbook/api/api.py",
    "examples/guestbook/compose.yaml",
    "examples/guestbook/web.conf",
    "examples/https/challenge.yaml",
    "examples/https/compose.yaml",
    "examples/https/exporter.py",
    "examples/overlayd.conflist",
    "examples/prometheus/alerts.yml",
    "examples/prometheus/prometheus.yml",
    "examples/secrets/compose.yaml",
    "examples/secrets/stack.yml",
    "examples/secrets/with-secrets",
    "examples/shop.yaml",
    "examples/vm.sh"
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manual_is_removed_only_with_the_binary_that_it_describes() -> anyhow::Result<()> {
        let root = tempfile::Builder::new().prefix("ovt-").tempdir()?;
        let layout = Layout::new(Some(root.path()), None);
        let new_binary = root.path().join("overlayd");
        let page = layout.in_prefix(DOC_DIR).join("docs/README.md");
        for file in [&layout.binary(), &new_binary, &page] {
            write_file(file, io::empty(), 0o644)?;
        }

        layout.write_docs(&layout.binary())?;
        assert!(page.exists());
        layout.write_docs(&new_binary)?;
        assert!(!page.exists());
        assert!(layout.in_prefix(DOC_DIR).join("examples/overlayd.conflist").exists());
        Ok(())
    }
}
