//! Translates the paths of a project whose files are on a machine that is no host.
//!
//! Compose resolves `./`, `$PWD` and `~` on the machine that runs the command. Its output is
//! rewritten as if it had run in the project's directory on a manager, so that every checkout gives
//! the same versions and mounts the same data. Only the copied files are read from the checkout.
//!
//! Each candidate for a path comes from the user or a manager. A worker can only confirm one.

use std::collections::BTreeSet;
use std::env;
use std::path::{Path, PathBuf};

use api::error::{Failure, escape_untrusted};
use compose::Stack;
use serde_json::{Value, json};

use crate::files;
use crate::host::Host;
use crate::host::containers::DEFAULT_BASE;
use crate::model::{Content, Project, World};
use crate::output::{all, combine};
use crate::project::{clean, relative};
use crate::view::{self, Mount, MountKind, Volume};

/// The parent of a project's directory if no manager has one. No host has this path.
const NOWHERE: &str = "/nonexistent/overlayd";

/// The project's files on this machine, and the paths that stand for them in the cluster.
#[derive(Default)]
pub(super) struct Checkout {
    /// The project directory on this machine.
    local: PathBuf,
    /// The values of `$PWD` and `$HOME` on this machine.
    working: PathBuf,
    home: PathBuf,
    /// The project directory in the cluster.
    pub(super) directory: PathBuf,
    manager_home: String,
    /// The service, the target and the source on this machine of each relative mount.
    sources: Vec<(String, String, PathBuf)>,
    notices: BTreeSet<String>,
    /// The paths that stand for nothing in the cluster, by service.
    refusals: Vec<(String, Failure)>,
}

impl Checkout {
    /// `saved` is the project directory of the current release.
    pub(super) fn new(local: &Path, saved: Option<PathBuf>, manager: &Host, world: &World) -> Self {
        let [working, home] = ["PWD", "HOME"].map(|name| env::var_os(name).unwrap_or_default());
        let known = saved.filter(|path| !path.starts_with(NOWHERE)).or_else(|| in_use(world));
        Self {
            local: local.to_owned(),
            working: working.into(),
            home: home.into(),
            // The checkout's depth is kept for paths with `..`.
            directory: known.unwrap_or_else(|| format!("{NOWHERE}{}", local.display()).into()),
            manager_home: manager.home().to_owned(),
            ..Self::default()
        }
    }

    /// Makes [`Self::directory`] the default base of relative mounts on the hosts that have it, as
    /// it is for a command on the manager.
    pub(super) async fn set_bases(&self, hosts: &[Host], world: &mut World) -> Result<(), Failure> {
        if self.directory.starts_with(NOWHERE) {
            return Ok(());
        }
        let directory = self.directory.to_string_lossy();
        let found = all(hosts.iter().map(|host| host.has_directory(&directory))).await?;
        for (host, _) in hosts.iter().zip(found).filter(|(_, has_it)| *has_it) {
            if let Some(inventory) =
                world.nodes.get_mut(&host.name).and_then(|node| node.inventory.as_mut())
            {
                inventory.default_base = directory.to_string();
            }
        }
        Ok(())
    }

    /// Rewrites the host paths in Compose's output.
    pub(super) async fn translate(
        &mut self,
        config: &mut Value,
        stack: &Stack,
        hosts: &[Host],
        world: &World,
    ) -> Result<(), Failure> {
        for (key, deploy) in &stack.startup.deploy {
            let mut volumes = BTreeSet::new();
            let mounts = config["services"][key].get_mut("volumes").and_then(Value::as_array_mut);
            for mount in mounts.into_iter().flatten() {
                let Mount { kind, source, target, .. } = view::read(mount);
                let source = source.to_owned();
                let target = clean(target);
                if kind != MountKind::Bind {
                    volumes.insert(source);
                } else if deploy.relative_targets.iter().any(|stated| clean(stated) == target) {
                    mount["source"] = json!(self.in_cluster(&source));
                    self.sources.push((key.clone(), target, source.into()));
                } else {
                    let own = world.all_containers().filter(|container| container.service == *key);
                    let mounted =
                        Vec::from_iter(own.filter_map(|container| container.binds.get(&target)));
                    mount["source"] = json!(self.resolve(key, source, &mounted, hosts).await?);
                }
            }
            for name in volumes {
                let volume: Volume<'_> = view::read(&config["volumes"][&name]);
                if volume.is_bind() {
                    let device = volume.device().unwrap_or_default().to_owned();
                    let device = self.resolve(key, device, &[], hosts).await?;
                    config["volumes"][&name]["driver_opts"]["device"] = json!(device);
                }
            }
        }
        Ok(())
    }

    /// Makes the project that was built from the translation read its files from the checkout.
    /// Fails if one of the `selected` services has a path that could not be translated.
    pub(super) fn complete(
        self,
        project: &mut Project,
        selected: &BTreeSet<String>,
    ) -> Result<(), Failure> {
        for (key, target, source) in self.sources {
            let mut files =
                project.services.get_mut(&key).into_iter().flat_map(|own| &mut own.files);
            if let Some(file) = files.find(|file| file.target == target) {
                file.content = Content::Path(source);
            }
        }
        for profile in
            project.services.values_mut().flat_map(|service| &mut service.seccomp_profile)
        {
            *profile = self.local.join(relative(profile, &self.directory));
        }
        project.notices.extend(self.notices);
        let refusals = self.refusals.into_iter().filter(|(key, _)| selected.contains(key));
        combine(refusals.map(|(_, failure)| failure).collect())
    }

    /// Returns the host path for an absolute `source`. `mounted` has the paths that the service's
    /// containers have in its place.
    async fn resolve(
        &mut self,
        key: &str,
        source: String,
        mounted: &[&String],
        hosts: &[Host],
    ) -> Result<String, Failure> {
        let Some(translations) = self.translations(&source) else { return Ok(source) };
        if mounted.is_empty() && translations[0] == source {
            return Ok(source);
        }
        // The file may also state the path literally.
        let candidates = || [&source].into_iter().chain(&translations);
        let in_use = candidates().find(|path| mounted.iter().any(|bind| is_instance(bind, path)));
        let mut found = Vec::from_iter(in_use);
        for path in candidates().filter(|_| in_use.is_none()) {
            if !found.contains(&path) && exists(fixed_part(path), hosts).await? {
                found.push(path);
            }
        }
        let failure = match found[..] {
            [] => refusal(key, &source, mounted),
            [path] => {
                let shown =
                    if *path == source { "the same path".into() } else { escape_untrusted(path) };
                let notice =
                    format!("{key}: {source} stands for {shown} on the hosts, and is not copied");
                if in_use != Some(&source) {
                    self.notices.insert(notice);
                }
                return Ok(path.clone());
            }
            [first, second, ..] => Failure::new(format!(
                "{key} mounts {source}, which is ambiguous, so nothing was changed"
            ))
            .because_of(format!(
                "the hosts have both {} and {}",
                escape_untrusted(first),
                escape_untrusted(second)
            ))
            .hint("rename the one that is not meant, or deploy once on a manager"),
        };
        self.refusals.push((key.to_owned(), failure));
        Ok(source)
    }

    /// What a path may be on the manager, or `None` if it does not depend on this machine.
    fn translations(&self, source: &str) -> Option<Vec<String>> {
        let in_project = (is_below(source, &self.local) || is_below(source, &self.working))
            .then(|| self.in_cluster(source));
        let at_home = is_below(source, &self.home)
            .then(|| files::join(&self.manager_home, &relative(source.as_ref(), &self.home)));
        // A final slash is part of a service's version.
        let slash = if source.ends_with('/') { "/" } else { "" };
        let paths = in_project.into_iter().chain(at_home).map(|path| path + slash);
        Some(Vec::from_iter(paths)).filter(|paths| !paths.is_empty())
    }

    fn in_cluster(&self, source: &str) -> String {
        files::join(&self.directory.to_string_lossy(), &relative(source.as_ref(), &self.local))
    }
}

/// The directory from which the project was deployed on a manager.
fn in_use(world: &World) -> Option<PathBuf> {
    let managers = world.nodes.values().filter(|node| node.manager);
    let mut directories = managers.flat_map(|node| {
        let containers = node.inventory.iter().flat_map(|inventory| &inventory.containers);
        let recorded = world.deployments.values().filter_map(|record| record.data.get(&node.name));
        containers.map(|container| &container.directory).chain(recorded).map(PathBuf::from)
    });
    directories.find(|path| path.is_absolute() && !path.ends_with(DEFAULT_BASE))
}

fn is_below(path: &str, directory: &Path) -> bool {
    directory.parent().is_some() && Path::new(path).starts_with(directory)
}

/// A path up to the first component that has a template.
fn fixed_part(path: &str) -> &str {
    path.split_once("{{").and_then(|(start, _)| start.rsplit_once('/')).map_or(path, |(all, _)| all)
}

/// Whether a container's `bind` is `path`, with its templates expanded.
fn is_instance(bind: &str, path: &str) -> bool {
    match path.split_once("{{") {
        Some((start, _)) => bind.starts_with(start),
        None => clean(bind) == clean(path),
    }
}

async fn exists(path: &str, hosts: &[Host]) -> Result<bool, Failure> {
    let found = hosts
        .iter()
        .map(async |host| host.lacks(path).await.map_err(host.cannot(&format!("look for {path}"))));
    Ok(!path.starts_with(NOWHERE) && all(found).await?.contains(&false))
}

fn refusal(key: &str, source: &str, mounted: &[&String]) -> Failure {
    let failure =
        Failure::new(format!("{key} mounts {source}, which no host has, so nothing was changed"))
            .because_of(
                "`~`, `$PWD` and a Swarm file's relative paths are resolved on this machine",
            );
    failure.hint(match mounted.first() {
        Some(path) => format!(
            "write {} in the file to keep what its containers mount, or create the new path on \
             their hosts",
            escape_untrusted(path)
        ),
        None => {
            "use a named volume for data and `configs` for files, or a path that exists on the \
                 service's hosts; only in a Compose file, a relative path works too"
                .to_owned()
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Container, Image, Inventory, Node};
    use crate::project::{self, tests::resolve_in};

    const LAPTOP: &str = "/ovt-users/me/shop";

    fn file(sources: &[&str]) -> Value {
        let mounts = sources.iter().enumerate().map(|(index, source)| {
            let (target, read_only) = (format!("/{index}"), source.ends_with("conf"));
            json!({"type": "bind", "source": source, "target": target, "read_only": read_only})
        });
        json!({"services": {"web": {"image": "x", "volumes": Vec::from_iter(mounts)}}})
    }

    /// A cluster whose one container was deployed from `/ovt-srv/shop`.
    fn running(manager: bool, binds: &[&str]) -> World {
        let binds =
            binds.iter().enumerate().map(|(index, path)| (format!("/{index}"), (*path).into()));
        let (service, directory) = ("web".into(), "/ovt-srv/shop".into());
        let web = Container { service, directory, binds: binds.collect(), ..Container::default() };
        let inventory = Some(Inventory { containers: vec![web], ..Inventory::default() });
        let node = Node { manager, inventory, ..Node::default() };
        World { nodes: [("h1".into(), node)].into(), ..World::default() }
    }

    async fn from_laptop(sources: &[&str], world: &World) -> Result<Project, Failure> {
        let ((stack, _, mut config), hosts) =
            (resolve_in(LAPTOP, file(sources)), [Host::stub("h1", true)]);
        let mut checkout = Checkout {
            home: "/ovt-users/me".into(),
            manager_home: "/ovt-root".into(),
            ..Checkout::new(LAPTOP.as_ref(), None, &hosts[0], world)
        };
        checkout.translate(&mut config, &stack, &hosts, world).await?;
        let mut project =
            project::build(&stack, &config, &[].into(), &checkout.directory, &[].into())?;
        checkout.complete(&mut project, &["web".into()].into()).map(|()| project)
    }

    fn version(project: &Project) -> String {
        let mut web = project.services["web"].clone();
        project::seal(&mut web, &Image::default(), "");
        web.version
    }

    #[tokio::test]
    async fn laptop_gives_the_version_of_the_manager() -> Result<(), Failure> {
        // On the laptop alone, the last path overlaps the copied directory.
        let common = ["../data", "./conf", "/ovt-users"];
        let on_manager = ["/ovt-srv/shop/pwd", "/ovt-root/home", "/ovt-users/me/literal"];
        let on_laptop = ["/ovt-users/me/shop/pwd", "/ovt-users/me/home", on_manager[2]];
        let deployed = resolve_in("/ovt-srv/shop", file(&[on_manager, common].concat())).1;
        let project =
            from_laptop(&[on_laptop, common].concat(), &running(true, &on_manager)).await?;
        assert_eq!(version(&project), version(&deployed));
        let copied = &project.services["web"].files[0].content;
        assert_eq!(*copied, Content::Path(Path::new(LAPTOP).join("conf")));
        Ok(())
    }

    #[tokio::test]
    async fn existing_directories_decide_only_if_they_are_unambiguous() -> Result<(), Failure> {
        let [ours, theirs] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
        let (hosts, mut world) = ([Host::stub("h1", true)], running(true, &[]));
        let mut checkout =
            Checkout::new(ours.path(), Some(theirs.path().into()), &hosts[0], &world);
        checkout.set_bases(&hosts, &mut world).await?;
        let inventory = world.nodes["h1"].inventory.as_ref().expect("h1 is up");
        assert_eq!(Path::new(&inventory.default_base), theirs.path());
        checkout.resolve("web", ours.path().display().to_string(), &[], &hosts).await?;
        assert!(checkout.refusals[0].1.message.contains("ambiguous"));
        Ok(())
    }

    #[tokio::test]
    async fn path_of_the_laptop_is_refused_unless_a_manager_explains_it() {
        for (world, remedy) in [
            (World::default(), "named volume"),
            (running(false, &["/ovt-srv/shop/data"]), "write /ovt-srv/shop/data"),
        ] {
            let refused = from_laptop(&["/ovt-users/me/shop/data"], &world).await.err();
            let hint = refused.and_then(|failure| failure.hint).unwrap_or_default();
            assert!(hint.contains(remedy), "{hint}");
        }
    }
}
