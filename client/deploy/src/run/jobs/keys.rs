//! The keys with which records name a job's versions.
//!
//! A version is a digest that covers secrets, so any member could test guesses against it. Records
//! therefore have its HMAC, and only the managers have the key. A project has several keys if a run
//! found none, such as that of another user.

use std::collections::BTreeSet;

use api::error::Failure;
use data_encoding::HEXLOWER;
use ring::hmac;

use crate::concurrent::join_all;
use crate::host::Host;
use crate::host::job_keys::KEY_BYTES;
use crate::model::random_hex;
use crate::output::combine;
use crate::run::fleet::Fleet;

/// The project's keys. There is at least one.
pub(super) struct Keys<'a> {
    keys: BTreeSet<String>,
    /// The managers that were read, each with the keys that it has.
    copies: Vec<(&'a Host, BTreeSet<String>)>,
    /// Why the other reachable managers were not read.
    pub(super) failures: Vec<Failure>,
}

impl<'a> Keys<'a> {
    /// Reads the keys from the managers, or makes the first.
    pub(super) async fn read(fleet: &'a Fleet) -> Result<Self, Failure> {
        let managers = fleet.hosts.iter().filter(|host| host.is_manager);
        let mut copies = Vec::new();
        let mut failures = Vec::new();
        for (host, read) in join_all(managers.map(async |host| (host, host.job_keys().await))).await
        {
            match read {
                Ok(keys) => copies.push((host, keys)),
                Err(failure) => failures.push(failure),
            }
        }
        let mut keys = BTreeSet::from_iter(copies.iter().flat_map(|(_, keys)| keys).cloned());
        if keys.is_empty() {
            combine(failures.clone())?;
            let cannot = |error| Failure::new("cannot make a key for jobs").because(&error);
            keys.insert(random_hex::<KEY_BYTES>().map_err(cannot)?);
        }
        Ok(Self { keys, copies, failures })
    }

    /// Gives the keys to the managers that lack one. One copy is enough to go on.
    pub(super) async fn replicate(&self) -> Result<(), Failure> {
        let lacking = self.copies.iter().filter(|(_, keys)| *keys != self.keys);
        let results = join_all(lacking.map(|(host, _)| host.write_job_keys(&self.keys))).await;
        let failures = Vec::from_iter(results.into_iter().filter_map(Result::err));
        if failures.len() == self.copies.len() { combine(failures) } else { Ok(()) }
    }

    /// The ID under which a run records `version`.
    pub(super) fn id(&self, version: &str) -> String {
        id(self.keys.first().expect("there is a key"), version)
    }

    /// Whether a recorded ID stands for `version`.
    pub(super) fn matches(&self, recorded: &str, version: &str) -> bool {
        self.keys.iter().any(|key| id(key, version) == recorded)
    }

    /// Whether the key of a recorded ID is among these.
    pub(super) fn can_read(&self, recorded: &str) -> bool {
        self.keys.iter().any(|key| recorded.starts_with(&fingerprint(key)))
    }
}

fn id(key: &str, version: &str) -> String {
    format!("{}-{:.32}", fingerprint(key), sign(key, version))
}

fn fingerprint(key: &str) -> String {
    format!("{:.8}", sign(key, "fingerprint"))
}

fn sign(key: &str, text: &str) -> String {
    let key = hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes());
    HEXLOWER.encode(hmac::sign(&key, text.as_bytes()).as_ref())
}
