//! Reads the results of the application's requests, as `app.py` records them.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use integration::{Host, eventually};

use crate::deploy::fleet::RUN;

/// What may be unavailable during a step.
#[derive(Clone, Copy)]
pub(super) enum Outage {
    /// No request may fail.
    None,
    /// Redis lacks that member's keys, but etcd keeps its quorum.
    OneMember,
    /// Any request may fail.
    All,
}

/// A directory that the application mounts, so that its results outlast it.
pub(super) struct Journal {
    pub(super) directory: PathBuf,
}

#[derive(Debug)]
struct Event {
    time: String,
    /// `quorum`, `etcd`, `retry` for an attempt at etcd, `redis`, or the Redis member that a
    /// redirection named.
    subject: String,
    /// The key that was written, or the error.
    result: Result<String, String>,
}

impl Event {
    /// `redis` includes its members.
    fn is_about(&self, subject: &str) -> bool {
        self.subject.starts_with(subject)
    }
}

impl Journal {
    pub(super) fn create(host: &Host) -> Result<Self> {
        let directory = host.home().join("journal");
        fs::create_dir(&directory)?;
        fs::write(directory.join("events"), "")?;
        Ok(Self { directory })
    }

    /// The number of events so far.
    pub(super) fn position(&self) -> Result<usize> {
        Ok(self.events()?.len())
    }

    /// Waits for a new success of each subject.
    pub(super) fn successes_continue(&self, subjects: &[&str]) -> Result<()> {
        let start = self.position()?;
        eventually("the writes continue", RUN, || {
            let events = self.events()?.split_off(start);
            for subject in subjects {
                ensure!(
                    events.iter().any(|event| event.is_about(subject) && event.result.is_ok()),
                    "no success for {subject}; the last failure is {:?}",
                    events.iter().rfind(|event| event.result.is_err())
                );
            }
            Ok(())
        })
    }

    /// Requires that `outage` explains every failure since the position `start`.
    pub(super) fn has_only(&self, outage: Outage, start: usize) -> Result<()> {
        let mut unexpected = Vec::new();
        for Event { time, subject, result } in self.events()?.split_off(start) {
            let may_fail = match outage {
                Outage::None => false,
                Outage::OneMember => subject == "redis" || subject == "retry",
                Outage::All => true,
            };
            if let Err(error) = result
                && !may_fail
            {
                unexpected.push(format!("{time} {subject}: {error}"));
            }
        }
        ensure!(unexpected.is_empty(), "requests have failed:\n{}", unexpected.join("\n"));
        Ok(())
    }

    /// The keys that `etcd` or `redis` has acknowledged.
    pub(super) fn acknowledged(&self, service: &str) -> Result<Vec<String>> {
        let events = self.events()?.into_iter().filter(|event| event.is_about(service));
        Ok(events.filter_map(|event| event.result.ok()).collect())
    }

    fn events(&self) -> Result<Vec<Event>> {
        let text = fs::read_to_string(self.directory.join("events"))?;
        let complete = text.rsplit_once('\n').map_or("", |(complete, _)| complete);
        complete.lines().map(|line| parse(line).with_context(|| line.to_owned())).collect()
    }
}

fn parse(line: &str) -> Option<Event> {
    let mut words = line.splitn(4, ' ').map(String::from);
    let time = words.next()?;
    let subject = words.next()?;
    let is_ok = words.next()? == "ok";
    let detail = words.next()?;
    Some(Event { time, subject, result: if is_ok { Ok(detail) } else { Err(detail) } })
}
