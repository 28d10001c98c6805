//! Selects Swarm files: for `overlayd stack`, and for a project that it has deployed.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use api::types::{Dialect, Project};
use compose::{FileKind, Request, Source};

use super::discovery::{Selection, read_named};
use super::disk::Disk;
use super::{FileArgs, notice};

impl FileArgs {
    /// The Swarm files of the stack `name`.
    pub(crate) fn for_stack(files: Vec<PathBuf>, name: String) -> Self {
        Self { files, project: Some(name), dialect: Some(Dialect::Swarm), ..Self::default() }
    }

    /// Reads only the named files. `working` is the absolute working directory.
    pub(super) fn select_stack(
        &self,
        working: PathBuf,
        environment: BTreeMap<String, String>,
    ) -> anyhow::Result<Selection> {
        let mut disk = Disk::new(working);
        let mut sources = Vec::new();
        for mut path in self.files.iter().cloned() {
            disk.make_reachable(&mut path);
            let hint = "pass the path of a stack file to -c";
            sources.push(read_named(&path, FileKind::Compose, hint, &mut disk)?);
        }
        Ok(self.stack_selection(sources, disk.working, environment))
    }

    /// Turns Compose's selection into Swarm's, if `projects` lists its project with that dialect.
    /// The files are not read again, because they may be pipes.
    pub(super) fn follow_record(
        &mut self,
        selection: Selection,
        projects: &[Project],
        environment: BTreeMap<String, String>,
    ) -> Selection {
        let mut stacks =
            projects.iter().filter(|project| project.dialect == Dialect::Swarm).peekable();
        let name = stacks
            .peek()
            .and_then(|_| self.project.clone().or_else(|| selection.request.project_name()));
        let Some(name) =
            name.filter(|name| stacks.any(|stack| stack.name.eq_ignore_ascii_case(name)))
        else {
            return selection;
        };
        let Selection { request: Request { mut files, .. }, disk, .. } = selection;
        if self.files.is_empty() {
            // Swarm reads no override file.
            files.truncate(1);
        }
        let names: Vec<_> = files.iter().map(|file| file.name.as_str()).collect();
        let notices = notice(
            &format!(
                "reading {} as Swarm does, because `overlayd stack deploy` deployed {name}",
                names.join(", ")
            ),
            "export the variables; `.env`, --env-file and --profile do not apply",
        );
        self.project = Some(name);
        let mut selection = self.stack_selection(files, disk.working, environment);
        selection.disk.notices = notices;
        selection
    }

    fn stack_selection(
        &self,
        files: Vec<Source>,
        working: PathBuf,
        environment: BTreeMap<String, String>,
    ) -> Selection {
        let mut disk = Disk::new(working);
        let first = files.first().and_then(|file| Path::new(&file.name).parent());
        disk.project =
            disk.absolute(self.project_directory.as_deref().or(first).unwrap_or(Path::new("")));
        let request = Request {
            files,
            environment,
            project: self.project.clone(),
            base: disk.project.clone(),
            dialect: Dialect::Swarm,
            ..Request::default()
        };
        Selection { request, disk, rename: None }
    }
}
