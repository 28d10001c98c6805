//! Counts the stack files that need an edit, with the reasons.

use std::collections::BTreeMap;
use std::path::Path;
use std::{env, fs};

use compose::{Request, Stack};

use super::{OWN_FILES, Result, Tools, Verdict, request, stack_files, workspace};
use crate::files::{self, Contents};
use crate::model::{Content, Service};
use crate::project;
use crate::sockets::SocketContext;
use crate::sockets::programs::{self, config_paths, host_path};
use crate::sockets::usage::Usage;

/// What a file needs. Each of its services may add a reason, and the last one counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Need {
    Nothing,
    /// An unknown program has Docker's socket.
    MaybeKey,
    Key,
    OtherProgram,
    Refused,
}

#[test]
#[ignore = "needs root, to download Docker and Compose"]
fn few_swarm_files_need_an_edit() -> Result<()> {
    let tools = Tools::download(&workspace()?)?;
    let given = env::var_os("OVERLAYD_SWARM_FILES");
    let directory = workspace()?.join(given.unwrap_or(OWN_FILES.into()));
    let mut counts = BTreeMap::<Need, usize>::new();
    for file in stack_files(&directory)? {
        let request = request(&file)?;
        let needs = match tools.compare(&request)? {
            (Verdict::Invalid, _) => continue,
            (Verdict::Refused | Verdict::Different, reason) => vec![(Need::Refused, reason)],
            (Verdict::Equal | Verdict::Announced, _) => needs_of_services(&tools, &request)?,
        };
        for (need, reason) in needs.iter().filter(|(need, _)| *need != Need::Nothing) {
            println!("{need:?}: {}: {reason}", file.strip_prefix(&directory)?.display());
        }
        let greatest = needs.iter().map(|(need, _)| *need).max();
        *counts.entry(greatest.unwrap_or(Need::Nothing)).or_default() += 1;
    }
    println!("{counts:?}");
    let edited: usize = counts.range(Need::Key..).map(|(_, count)| count).sum();
    assert!(edited * 10 < counts.values().sum());
    Ok(())
}

fn needs_of_services(tools: &Tools, request: &Request) -> Result<Vec<(Need, String)>> {
    let (parsed, config) = tools.resolve(request)?;
    let none = BTreeMap::new();
    let project = project::build(&parsed.stack, &config, &none, &request.base, &none)?;
    project.services.into_values().map(|service| need(service, &parsed.stack, request)).collect()
}

fn need(mut service: Service, stack: &Stack, request: &Request) -> Result<(Need, String)> {
    // A public file may name any path, and comes without its secrets.
    let is_published = |path: &Path| path.starts_with(&request.base) && path.is_file();
    service.files.retain(|file| matches!(&file.content, Content::Path(path) if is_published(path)));
    let bundle = files::read(&mut service, &mut Contents::default())?;
    let config = config_paths(&service).into_iter().find_map(|path| {
        let copied =
            bundle.content_at(&path).map(|text| String::from_utf8_lossy(text).into_owned());
        let mounted = host_path(&service, &path).filter(|path| is_published(path.as_ref()));
        copied.or_else(|| fs::read_to_string(mounted?).ok())
    });
    let usage = programs::usage(&service, config.as_deref(), stack);
    let situation = SocketContext {
        networks: BTreeMap::new(),
        has_old_hosts: false,
        unserved_label: None,
        proxy: None,
        is_replay: true,
        service: &service,
        usage,
        containers: Vec::new(),
        project_states_key: false,
    };
    let choice = situation.choose()?;
    let need = match usage {
        _ if choice.socket.is_some() || choice.notice.is_none() => Need::Nothing,
        Usage::Unknown => Need::MaybeKey,
        Usage::Writes(_) => Need::OtherProgram,
        _ => Need::Key,
    };
    Ok((need, format!("{} ({usage:?})", service.image)))
}
