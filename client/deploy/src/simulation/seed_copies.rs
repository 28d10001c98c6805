//! Models the hosts' copies of seeds. A directory is the prefix of its files' paths.

use std::time::UNIX_EPOCH;

use super::call::{Action, lines, read};
use super::docker::Docker;
use crate::files::seeds;
use crate::model::sha256;

impl Docker {
    pub(super) fn has_path(&self, path: &str) -> bool {
        self.files.contains_key(path) || self.has_directory(path)
    }

    pub(super) fn has_directory(&self, path: &str) -> bool {
        !path.is_empty() && self.files.keys().any(|file| file.starts_with(&format!("{path}/")))
    }
}

/// A path has an inode and times only if a test has set them.
pub(super) fn inspect<'a>(path: &'a str, record: &'a str) -> Action<'a> {
    read("InspectSeed", move |docker| {
        let presence = if docker.has_path(path) { "content" } else { "missing" };
        let stat = docker.file_stats.get(path).map_or("", String::as_str);
        Ok(lines([presence, stat, docker.files.get(record).map_or("", String::as_str)]))
    })
}

pub(super) fn digest_files<'a>() -> Action<'a> {
    let digest = Action::new("DigestFiles", |call, state| {
        let files = &state.docker(call.node).files;
        let contents = call.input.split_terminator('\0').map(|path| files.get(path));
        Ok(lines(
            contents.map(|found| found.map_or("absent".into(), |text| sha256(text.as_bytes()))),
        ))
    });
    Action { reads_input: true, ..digest }
}

/// An entry of `file_stats` has the inode, the time of birth, `ctime` and, if it differs, `mtime`.
pub(super) fn find_last_write<'a>() -> Action<'a> {
    let find = Action::new("FindLastWrite", |call, state| {
        let stats = &state.docker(call.node).file_stats;
        let found = call.input.split_terminator('\0').filter_map(|path| stats.get(path));
        let times = found.flat_map(|stat| [stat.split(' ').nth(1), stat.split(' ').next_back()]);
        let last = times.filter_map(|time| time?.parse::<i64>().ok()).max();
        Ok(lines([last.unwrap_or(0).to_string()]))
    });
    Action { reads_input: true, ..find }
}

/// Only a host that shares the project's directory has its files' times.
pub(super) fn find_last_change<'a>() -> Action<'a> {
    let find = Action::new("FindLastChange", |call, state| {
        let is_shared = state.docker(call.node).shares_project;
        let paths = call.input.split_terminator('\0').filter(|_| is_shared);
        let last = paths.filter_map(|path| seeds::change_time(path.as_ref())).max();
        Ok(lines([humantime::format_rfc3339_nanos(last.unwrap_or(UNIX_EPOCH)).to_string()]))
    });
    Action { reads_input: true, ..find }
}
