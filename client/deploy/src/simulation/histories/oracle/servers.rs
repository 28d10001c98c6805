//! Which version serves, and with how many replicas.

use super::{Run, Verdict, require};
use crate::simulation::histories::event::Event;
use crate::simulation::histories::observation::{Observation, Server};
use crate::simulation::histories::stack::{DATABASES, SERVERS, Stack};

/// A `stranded` database keeps its version until a deployment finishes with its host up.
pub(super) fn check_versions(files: &[Stack], stranded: &[Server], seen: &Observation) -> Verdict {
    for server in seen.servers.iter().filter(|server| server.gets_traffic) {
        let mut pages = files.iter().filter_map(|file| file.page(&server.service));
        let is_deployed = pages.any(|page| page == server.page);
        let is_stranded = stranded.iter().any(|old| {
            (old.node, &old.service, &old.page) == (server.node, &server.service, &server.page)
        });
        require(
            is_deployed || is_stranded && files.len() > 1,
            "only a deployed version gets traffic",
            server,
        )?;
    }
    Ok(())
}

/// No more copies work than the deployed file asks for. An unfinished update may leave each replica
/// beside its replacement and its standby, but never a second copy of a single database.
pub(super) fn check_bound(files: &[Stack], seen: &Observation) -> Verdict {
    for key in SERVERS {
        let replicas = files.iter().map(|file| file.replicas(key)).max().unwrap_or_default();
        let is_database = DATABASES.contains(&key);
        let may_overlap = files.len() > 1 && !(is_database && replicas == 1);
        let has_standbys = !is_database && files.iter().any(|file| file.has_standbys);
        let copies_of_each = if may_overlap { 2 + usize::from(has_standbys) } else { 1 };
        let most = replicas * copies_of_each;
        // A stateless copy may be a scheduler, which works without traffic.
        let works = |server: &&Server| {
            if is_database { server.gets_traffic } else { !seen.drained.contains(server.node) }
        };
        let copies = Vec::from_iter(seen.running(key).filter(works));
        require(copies.len() <= most, "no more copies work than the files ask for", &copies)?;
    }
    Ok(())
}

/// Checks the services that a successful command concerns.
pub(super) fn check_deployed(run: &Run<'_>, target: &Stack, seen: &Observation) -> Verdict {
    let keys: &[&str] = match run.event {
        Event::Scale(key, _) | Event::MoveData(key, _) => &[key],
        Event::Rebalance => &["web"],
        Event::Vacate(node) => {
            let left = seen.running("web").find(|server| server.node == *node);
            return require(left.is_none(), "stateless replicas leave a vacated node", &left);
        }
        _ => &SERVERS,
    };
    for key in keys {
        let running = Vec::from_iter(seen.running(key).map(|server| server.page.clone()));
        let wanted = vec![target.page(key).unwrap_or_default(); target.replicas(key)];
        require(
            running == wanted,
            "a successful command leaves the replicas of its target",
            &format_args!("{key} runs {running:?}, not {wanted:?}"),
        )?;
        for server in seen.running(key).filter(|server| !seen.drained.contains(server.node)) {
            require(server.gets_traffic, "a deployed replica gets traffic", server)?;
        }
    }
    Ok(())
}

/// Checks a command that claims to have changed nothing, or to have undone its changes.
pub(super) fn check_restored(before: &Observation, after: &Observation) -> Verdict {
    for key in SERVERS {
        let old = before.serving(key).count();
        let new = after.serving(key).count();
        let evidence = format_args!("{key} had {old} backends, and has {new}");
        require(old == new, "a failed command restores the backends", &evidence)?;
    }
    Ok(())
}

/// Checks the first incident after the deployment of `file`.
pub(super) fn check_failover(file: &Stack, before: &Observation, after: &Observation) -> Verdict {
    let is_covered = file.has_standbys && before.usable_hosts > 1;
    let count = after.serving("web").count();
    let evidence = format_args!("web has {count} backends");
    require(
        !is_covered || count >= before.serving("web").count(),
        "standbys cover any one host",
        &evidence,
    )
}
