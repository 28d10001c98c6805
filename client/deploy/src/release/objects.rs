//! The secrets and configs of the cluster's store.

use std::collections::BTreeMap;
use std::fmt;
use std::time::UNIX_EPOCH;

use api::error::{Failure, escape_untrusted};
use data_encoding::BASE64;
use serde::{Deserialize, Serialize};

use crate::model::{Bytes, StoreKey, random_hex};

const MAX_NAME_BYTES: usize = 64;

/// Secrets and configs have separate names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ObjectKind {
    /// No command prints its value.
    Secret,
    /// `config inspect` prints its value.
    Config,
}

impl ObjectKind {
    /// The limit of a value, as in Swarm.
    pub fn max_bytes(self) -> usize {
        match self {
            Self::Secret => 500 << 10,
            Self::Config => 1000 << 10,
        }
    }
}

impl fmt::Display for ObjectKind {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Secret => "secret",
            Self::Config => "config",
        })
    }
}

/// A secret or a config. It has its value, so it has no `Debug`.
#[derive(Clone, Serialize, Deserialize)]
pub struct StoredObject {
    /// Whether it is a secret.
    pub kind: ObjectKind,
    /// Random, so that it says nothing about the value.
    pub id: String,
    /// The name by which files refer to it.
    pub name: String,
    /// The user's labels.
    pub labels: BTreeMap<String, String>,
    /// When it was created.
    pub created_unix_seconds: u64,
    /// The value.
    pub base64: String,
}

impl StoredObject {
    /// Gives a value its ID.
    ///
    /// # Errors
    /// The name is invalid, or the value is empty or too large.
    pub fn new(
        kind: ObjectKind,
        name: &str,
        labels: BTreeMap<String, String>,
        value: &[u8],
    ) -> Result<Self, Failure> {
        let is_valid = name.len() <= MAX_NAME_BYTES
            && name.starts_with(|first: char| first.is_ascii_alphanumeric())
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
        if !is_valid {
            let message = format!("`{}` is not a valid name for a {kind}", escape_untrusted(name));
            return Err(Failure::new(message).hint(format!(
                "use up to {MAX_NAME_BYTES} letters, digits, `-`, `_` and `.`, starting with a letter \
                 or digit"
            )));
        }
        if value.is_empty() {
            return Err(Failure::new(format!("the value of {kind} {name} is empty"))
                .hint("check the file, or the variable that you have piped in"));
        }
        if value.len() > kind.max_bytes() {
            let limit = kind.max_bytes() >> 10;
            return Err(Failure::new(format!("the value of {kind} {name} exceeds {limit} KiB"))
                .hint("name it with `file:` in the stack file instead"));
        }
        Ok(Self {
            kind,
            id: random_hex::<12>()
                .map_err(|error| Failure::new("cannot make an ID").because(&error))?,
            name: name.to_owned(),
            labels,
            created_unix_seconds: UNIX_EPOCH.elapsed().unwrap_or_default().as_secs(),
            base64: BASE64.encode(value),
        })
    }

    pub(crate) fn key(&self) -> StoreKey {
        StoreKey::new(self.kind, &self.name)
    }

    /// The value that `key` has among `all`.
    pub(crate) fn value(all: &[Self], key: &StoreKey) -> Option<Bytes> {
        let found = all.iter().find(|object| object.key() == *key)?;
        Some(BASE64.decode(found.base64.as_bytes()).ok()?.into())
    }

    /// Finds an object by its name or its whole ID. A prefix could be a mistyped name.
    ///
    /// # Errors
    /// There is none.
    pub fn find<'a>(all: &'a [Self], kind: ObjectKind, text: &str) -> Result<&'a Self, Failure> {
        let own = || all.iter().filter(|object| object.kind == kind);
        let named = own().find(|object| object.name == text);
        named.or_else(|| own().find(|object| object.id == text)).ok_or_else(|| {
            Failure::new(format!("there is no {kind} {}", escape_untrusted(text)))
                .hint(format!("`overlayd {kind} ls` lists them"))
        })
    }
}
