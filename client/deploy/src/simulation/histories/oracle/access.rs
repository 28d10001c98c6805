//! Who may connect.

use std::collections::BTreeSet;

use super::{Verdict, require};
use crate::simulation::access::List;
use crate::simulation::histories::observation::{Access, Observation};
use crate::simulation::histories::stack::Stack;

pub(super) fn check(files: &[Stack], seen: &Observation) -> Verdict {
    for server in &seen.servers {
        let actual = &server.access;
        let defining = files.iter().filter(|file| file.services.contains_key(&*server.service));
        let mut stated = Vec::from_iter(defining.map(|file| stated(file, &server.service)));
        // The network's list also applies to a service that its file is about to remove.
        for destinations in stated.iter_mut().flat_map(|access| &mut access.destinations) {
            destinations.extend(files.iter().filter_map(|file| file.allow_to).map(str::to_owned));
        }
        let evidence = format_args!("{server:?}, and the files say {stated:?}");
        let is_within = |list: fn(&Access) -> &List| {
            let allowing = |entry: Option<&String>| {
                let mut limits = stated.iter().map(list);
                limits.any(|limit| allows(limit, entry))
            };
            match list(actual) {
                Some(entries) => entries.iter().map(Some).all(allowing),
                None => allowing(None),
            }
        };
        // The container of a removed service retains the lists of a file that is no longer known.
        if !stated.is_empty() {
            let is_restricted = is_within(|access| &access.clients)
                && is_within(|access| &access.destinations)
                && (!server.gets_traffic || is_within(|access| &access.sources));
            require(is_restricted, "what all files deny stays denied", &evidence)?;
        }
        if let [only] = &stated[..]
            && files.len() == 1
            && server.gets_traffic
        {
            require(actual == only, "what the deployed file allows is allowed", &evidence)?;
        }
    }
    Ok(())
}

/// Whether `list` allows `entry`. `None` stands for a peer that no file names.
fn allows(list: &List, entry: Option<&String>) -> bool {
    list.as_ref().is_none_or(|entries| entry.is_some_and(|entry| entries.contains(entry)))
}

fn stated(file: &Stack, key: &str) -> Access {
    let service = &file.services[key];
    let clients = if service.allows_only_web {
        list(&[Some("web")])
    } else {
        file.is_isolated.then(BTreeSet::new)
    };
    Access {
        clients,
        destinations: list(&[service.allow_to, file.allow_to]),
        sources: list(&[file.sources.filter(|_| key == "web")]),
    }
}

fn list(entries: &[Option<&str>]) -> List {
    let entries = BTreeSet::from_iter(entries.iter().flatten().map(ToString::to_string));
    (!entries.is_empty()).then_some(entries)
}
