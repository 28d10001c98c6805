//! [`Body`]: how a kind of record is encoded, decoded and keyed.

use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;
use types::NetworkId;

use super::Kind;
use crate::extension::{self, Extension, Fields};
use crate::level::Level;
use crate::record::{Draft, Record};
use crate::wire::DecodeError;

/// A value that is the content of one kind of record.
pub trait Body: Extension + Serialize + DeserializeOwned + Send + Sync + 'static {
    /// The kind of the record.
    const KIND: Kind;

    /// The record's key.
    fn key(&self) -> Vec<u8>;

    /// Whether the key of `record`, which holds this value, is the correct key for the value.
    fn matches_key(&self, record: &Record) -> bool {
        self.key() == record.key()
    }

    /// The number of parts (such as names, labels and ports), for the memory quota. A decoded part
    /// takes about 100 bytes, however short its encoding is.
    fn parts(&self) -> usize {
        1
    }

    /// The value's revision, for kinds in which any manager's higher revision replaces a lower one.
    fn revision(&self) -> Option<u64> {
        None
    }

    /// The lowest protocol level that can read this value. A node below it would misread the core
    /// or positional fields, and fail open.
    fn level(&self) -> Level {
        Level::LOWEST
    }

    /// How to fail closed if `record` has a must-understand field that this build does not know.
    fn on_unsupported(&self, record: &Record) -> OnUnsupported {
        if record.is_cluster_scope() { OnUnsupported::SuspendAll } else { OnUnsupported::Reject }
    }

    /// The draft that writes this value.
    fn draft(&self) -> Draft {
        self.draft_with(Fields::default())
    }

    /// As [`draft`](Self::draft), with fields that this build does not know.
    fn draft_with(&self, unknown: Fields) -> Draft {
        let value = Some(extension::encode(self, unknown));
        Draft { kind: Self::KIND as u16, key: self.key(), value }
    }

    /// The draft that deletes the record at this value's key.
    fn tombstone(&self) -> Draft {
        Draft { kind: Self::KIND as u16, key: self.key(), value: None }
    }

    /// Reads a record's value.
    ///
    /// # Errors
    /// Not the encoding of this kind, or [rejected](OnUnsupported::Reject) for a must-understand
    /// field.
    fn decode(record: &Record) -> Result<Self, DecodeError> {
        let (body, unknown) = extension::decode::<Self>(record.value())?;
        rejection(&body, &unknown, record).map_or(Ok(body), Err)
    }

    /// As [`decode`](Self::decode), but cached. `None` if decoding fails or the record is of
    /// another kind.
    fn read(record: &Record) -> Option<&Arc<Self>> {
        let (body, unknown) = cached::<Self>(record)?;
        rejection(&**body, unknown, record).is_none().then_some(body)
    }

    /// The record's tagged fields that this build does not know, if it has any.
    fn unknown_fields(record: &Record) -> Option<&Fields> {
        cached::<Self>(record).map(|(_, unknown)| unknown).filter(|unknown| !unknown.is_empty())
    }
}

/// How a node fails closed on a must-understand field that it does not know.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OnUnsupported {
    /// The record is invalid. For kinds that grant something, such as a token or an endpoint.
    Reject,
    /// The known fields of the record apply. This is for removals, because no unknown field can
    /// restrict more than a removal does.
    Apply,
    /// This host forwards no traffic on these networks.
    Suspend(Vec<NetworkId>),
    /// This host forwards no traffic on any network, and makes no cluster-wide changes.
    SuspendAll,
}

fn rejection<B: Body>(body: &B, unknown: &Fields, record: &Record) -> Option<DecodeError> {
    let tag = unknown.must_understand()?;
    let is_rejected = body.on_unsupported(record) == OnUnsupported::Reject;
    is_rejected.then_some(DecodeError::MustUnderstand { tag })
}

fn cached<B: Body>(record: &Record) -> Option<&(Arc<B>, Fields)> {
    let is_demotion = B::KIND == Kind::Removal && record.kind == Kind::Demotion as u16;
    if record.kind != B::KIND as u16 && !is_demotion {
        return None;
    }
    let decode = || extension::decode::<B>(record.value()).ok();
    record.read_once(|| decode().map(|(body, unknown)| (Arc::new(body), unknown))).as_ref()
}

/// Implements [`Body`] for a kind without an extension. Further methods may follow the key
/// argument.
macro_rules! body {
    ($name:ty, $kind:ident, |$this:ident| $key:expr $(, $($method:item)+)?) => {
        impl $crate::extension::Extension for $name {}

        impl $crate::body::Body for $name {
            const KIND: $crate::body::Kind = $crate::body::Kind::$kind;

            fn key(&self) -> Vec<u8> {
                let $this = self;
                $key
            }

            $($($method)+)?
        }
    };
}

macro_rules! on_unsupported {
    ($action:ident) => {
        fn on_unsupported(&self, _record: &Record) -> OnUnsupported {
            OnUnsupported::$action
        }
    };
}

macro_rules! revision {
    () => {
        fn revision(&self) -> Option<u64> {
            Some(self.revision)
        }
    };
}

pub(super) use {body, on_unsupported, revision};
