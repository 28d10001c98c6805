//! Compares the mounts of a container with those of its replacement.

use std::collections::BTreeMap;

use super::mounted::{self, Mounted, Mounts, Origin};
use super::{Report, Storage, has_volume, is_backed_elsewhere};
use crate::model::socket::DISCOVERY_TARGET;
use crate::model::{Container, Kind, PORTABLE_HINT, Project, Scope, Service, World};
use crate::plan::disposable::Disposal;
use crate::plan::replica_slots::runs;
use crate::render::mount_label::MountLabel;

/// A container and the service that replaces it.
pub(super) struct Replacement<'a> {
    pub(super) project: &'a Project,
    pub(super) world: &'a World,
    pub(super) scope: &'a Scope,
    pub(super) service: &'a Service,
    pub(super) container: &'a Container,
    pub(super) old: &'a Mounts,
    /// The node of the new container, and its base directory for relative mounts.
    pub(super) node: &'a str,
    pub(super) base: &'a str,
    pub(super) storage: Option<&'a Storage>,
    /// Whether a replica with the same named sources remains on the old container's node.
    pub(super) has_sibling: bool,
}

impl Replacement<'_> {
    pub(super) fn compare(&self, report: &mut Report) {
        let old = &self.old.by_target;
        let new = self.new_mounts();
        for (target, mount) in &new {
            match old.get(target) {
                Some(before) => self.compare_target(target, before, mount, report),
                None => {
                    let access = if mount.is_writable { "" } else { ", read-only" };
                    report.line(format!("mount {mount} at {target}{access}"));
                }
            }
        }
        for (target, before) in old {
            let successor = new.get(target);
            // Only the directory with the link to a discovery socket is a writable copy.
            let is_for_socket = target == DISCOVERY_TARGET
                || before.is_writable && matches!(before.origin, Origin::Copy(_));
            if successor.is_none() && (is_for_socket || self.may_remain(before)) {
                continue;
            }
            if successor.is_none() {
                report.line(format!("unmount {before} from {target}"));
            }
            let deploy = &self.service.deploy;
            let is_kept = new.iter().any(|(path, mount)| {
                (self.stays() || self.has_sibling || deploy.shared.contains(path))
                    && mount.has_same_content(before)
            });
            let disposal = Disposal { project: Some(self.project), world: self.world };
            let is_disposable = deploy.disposable.contains(target)
                || self.is_renewed(before)
                || before.is_disposable(self.container, disposal);
            if before.holds_data(self.container) && !is_kept && !is_disposable {
                self.report_data(target, before, successor, report);
            }
        }
    }

    /// An anonymous mount takes over the old container's volume, unless it is disposable or renewed.
    fn new_mounts(&self) -> BTreeMap<String, Mounted> {
        let mut mounts = mounted::wanted(self.service, self.base);
        for (target, mount) in &mut mounts {
            if let Origin::Anonymous(name) = &mut mount.origin
                && !self.service.starts_fresh(target)
                && let Some(before) = self.old.by_target.get(target).filter(|_| self.stays())
                && matches!(before.origin, Origin::Volume(_) | Origin::Anonymous(_))
                && !self.is_renewed(before)
            {
                *name = before.origin.name().map(str::to_owned);
            }
        }
        mounts
    }

    fn compare_target(&self, target: &str, old: &Mounted, new: &Mounted, report: &mut Report) {
        match (&old.origin, &new.origin) {
            (Origin::Copy(directory), Origin::Copy(_)) => match self.differs(target, directory) {
                Some(true) => report.line(format!("update the copied file {target}")),
                Some(false) => {}
                None => report.line(format!("copy {target} again; it may have changed")),
            },
            (Origin::Volume(name), Origin::Anonymous(Some(_))) if !old.is_borrowed => {
                report.line(format!("keep volume {name} at {target} as an anonymous volume"));
                report.warn(format!(
                    "{target} keeps volume {name} for now, but as an anonymous volume it is \
                     detached if a prune removes its container; name the volume again to keep its \
                     data"
                ));
            }
            (Origin::Anonymous(_), Origin::Anonymous(None))
                if self.service.starts_fresh(target) =>
            {
                report.line(format!("start with a fresh {target}, which is disposable"));
            }
            _ if self.is_renewed(old) => {}
            (Origin::Tmpfs, Origin::Tmpfs) => self.compare_options(target, report),
            _ if old.has_same_content(new) => self.compare_options(target, report),
            _ => report.line(format!("mount {new} at {target} instead of {old}")),
        }
        if old.is_writable != new.is_writable && !old.is_borrowed {
            let access = if new.is_writable { "writable" } else { "read-only" };
            report.line(format!("make {target} {access}"));
        }
    }

    fn compare_options(&self, target: &str, report: &mut Report) {
        if self.differs(target, "") == Some(true) {
            report.line(format!("change the mount options of {target}"));
        }
    }

    /// Whether the digest of `target` has changed, if the old container recorded one.
    fn differs(&self, target: &str, directory: &str) -> Option<bool> {
        let old = self.old.label.as_ref()?.digests.get(target)?;
        Some(MountLabel::for_service(self.service, directory).digests.get(target)? != old)
    }

    /// Whether a mount that the service does not state may still reach the new container: through
    /// `volumes_from`, or from an image that a dry run has not pulled.
    fn may_remain(&self, old: &Mounted) -> bool {
        let is_image_unknown = self.service.image_identity.is_empty();
        old.is_borrowed && !self.service.settings().volumes_from.is_empty()
            || is_image_unknown && matches!(old.origin, Origin::Anonymous(_))
    }

    /// Reports data at `target` that the new container does not mount anywhere.
    fn report_data(&self, target: &str, old: &Mounted, new: Option<&Mounted>, report: &mut Report) {
        let from = &self.container.node;
        let to = self.node;
        let is_anonymous = matches!(old.origin, Origin::Anonymous(_));
        let is_data = old.is_writable && !(is_anonymous && self.service.kind == Kind::Job);
        let Some(new) = new else {
            if old.is_abandoned(self.container, self.project) {
                report.add_loss_or_warning(is_data, format!(
                    "{target} is no longer mounted, and its data stays behind in {old} on {from}; \
                     to keep using the data, add it to `volumes`"
                ));
            }
            return;
        };
        let is_empty = match &new.origin {
            Origin::Volume(name) => {
                !has_volume(self.world, to, name) && !is_backed_elsewhere(self.service, name)
            }
            Origin::Anonymous(name) => name.is_none(),
            Origin::Tmpfs => true,
            Origin::Path(_) => self.is_missing(new),
            Origin::Copy(_) => false,
        };
        let is_renamed = !is_empty
            && self.stays()
            && self.is_missing(old)
            && matches!(new.origin, Origin::Path(_));
        if is_renamed {
            if runs(self.container) || self.container.parked {
                report.losses.insert(format!(
                    "{target} was in {old}, which {from} no longer has, so a rollback would start \
                     {} on an empty one; stop that container first, or give the directory its old name",
                    self.container.replica()
                ));
            }
            return;
        }
        let effect = if is_empty { "starts empty in" } else { "switches to" };
        let names = old.origin.name().zip(new.origin.name());
        let mut remedy = match names.filter(|(old, new)| is_plain_word(old) && is_plain_word(new)) {
            Some((old_name, new_name)) if self.stays() && old_name != new_name => format!(
                "restore the mount, or stop the service and copy the data there first: `docker run \
                 --rm -v {old_name}:/from:ro -v {new_name}:/to busybox cp -a /from/. /to`"
            ),
            _ => "restore the mount, or stop the service and copy the data first".to_owned(),
        };
        if matches!((&old.origin, &new.origin), (Origin::Path(_), Origin::Path(_))) {
            remedy += &format!("; {PORTABLE_HINT}");
        }
        // An existing source may be empty or old too, as may anything that a release names. A copied
        // file has what the project says.
        let takes_its_place = self.stays() || self.service.deploy.shared.contains(target);
        let may_be_outdated =
            self.scope.is_replay || takes_its_place && !matches!(new.origin, Origin::Copy(_));
        let is_loss = is_data && (is_empty || may_be_outdated);
        report.add_loss_or_warning(is_loss, format!(
            "{target} {effect} {new} on {to}, and its data stays behind in {old} on {from}; {remedy}"
        ));
    }

    /// Whether `mount` is a host path that the new container's host lacks.
    fn is_missing(&self, mount: &Mounted) -> bool {
        let Origin::Path(path) = &mount.origin else { return false };
        self.storage.is_some_and(|host| host.missing_paths.contains(path))
    }

    /// Whether the mount would hide the image's new files. That comparison describes it.
    fn is_renewed(&self, old: &Mounted) -> bool {
        old.origin.name().is_some_and(|name| self.service.renewed_volumes.contains(name))
    }

    fn stays(&self) -> bool {
        self.container.node == self.node
    }
}

/// Whether a name, which may come from a worker, is safe in a command that the user will paste.
fn is_plain_word(name: &str) -> bool {
    name.chars().all(|character| character.is_ascii_alphanumeric() || "/._-".contains(character))
}
