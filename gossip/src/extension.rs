//! How a record's value grows without breaking older nodes. Every kind uses this layout:
//!
//! ```text
//!  core                           the kind's struct in bincode; frozen
//!  u32 length of the extension    little endian; absent, with all that follows, if the extension is empty
//!    positional fields            frozen; only six kinds have any, and a writer may stop after any of them
//!    tagged fields                to the end: a tag (varint), a length (varint), and the value in bincode
//! ```
//!
//! A new field is a tagged field: add a line to the kind's [`extension!`], with `since` and the
//! level that introduces it. An odd tag is *must-understand*: use one for every restriction. A node
//! that does not know an even tag ignores the field, and copies it when it rewrites the record. A
//! node that does not know an odd tag fails closed; see
//! [`OnUnsupported`](crate::body::OnUnsupported).

use std::collections::BTreeMap;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::level::Level;
use crate::record::Record;
use crate::wire::{self, DecodeError};

/// Tagged fields in their wire form. Every decoded record keeps its unknown fields, and in this
/// form they take no more memory than on the wire.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Fields {
    encoded: Vec<u8>,
    must_understand: Option<u32>,
}

/// Encoded values by tag.
type TaggedValues = BTreeMap<u32, Vec<u8>>;

impl Fields {
    /// Creates a set with one field, to simulate another build. This build declares its own fields
    /// in `extension!`.
    pub fn one<T: Serialize>(tag: u32, value: &T) -> Self {
        Self::from_tagged(&[(tag, wire::encode(value))].into())
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.encoded.is_empty()
    }

    /// The lowest must-understand tag.
    pub fn must_understand(&self) -> Option<u32> {
        self.must_understand
    }

    fn from_tagged(tagged: &TaggedValues) -> Self {
        let encoded = tagged.iter().flat_map(|field| wire::encode(&field)).collect();
        Self {
            encoded,
            must_understand: tagged.keys().copied().find(|tag| is_must_understand(*tag)),
        }
    }

    fn tagged(&self) -> TaggedValues {
        let mut reader = Reader { rest: &self.encoded, tagged: TaggedValues::new() };
        reader.index_tagged().expect("they were encoded from a valid list");
        reader.tagged
    }
}

/// A part of a record's value that follows its core. The macro `extension!` implements it.
pub trait Extension: Sized {
    /// Adds the fields that are not in the core.
    fn write_extension(&self, _writer: &mut Writer) {}

    /// Sets the fields that are not in the core.
    ///
    /// # Errors
    /// One of them is malformed.
    fn read_extension(&mut self, _reader: &mut Reader<'_>) -> Result<(), DecodeError> {
        Ok(())
    }

    /// The cluster level that its tagged fields need.
    fn extension_level(&self) -> Level {
        Level::LOWEST
    }

    /// Resets the optional tagged fields that a cluster at this level cannot store. A
    /// must-understand field stays, so that the write is refused and no restriction is lost.
    fn omit_fields_above(&mut self, _cluster: Level) {}
}

/// Declares the fields of a kind that are outside its core, for both encoding and decoding.
///
/// A tagged field is left out while it has its default value. Without `since`, every supported
/// level has it.
macro_rules! extension {
    (
        $body:ty
        $(, positional: [$($($field:ident).+ as $form:ident),+])?
        $(, tagged: [$($tag:literal => $($tagged:ident).+ $(since $level:expr)?),+])?
    ) => {
        impl $crate::extension::Extension for $body {
            fn write_extension(&self, writer: &mut $crate::extension::Writer) {
                $($(writer.$form(&self.$($field).+);)+)?
                $($(writer.tagged($tag, &self.$($tagged).+);)+)?
            }

            fn read_extension(
                &mut self,
                reader: &mut $crate::extension::Reader<'_>,
            ) -> Result<(), $crate::wire::DecodeError> {
                $($(self.$($field).+ = reader.$form()?;)+)?
                $($(self.$($tagged).+ = reader.tagged($tag)?;)+)?
                Ok(())
            }

            $(fn extension_level(&self) -> $crate::Level {
                let used = [$((
                    !$crate::extension::is_default(&self.$($tagged).+),
                    $crate::Level::LOWEST$(.max($level))?,
                )),+];
                let levels = used.into_iter().filter(|(used, _)| *used).map(|(_, level)| level);
                levels.max().unwrap_or($crate::Level::LOWEST)
            }

            fn omit_fields_above(&mut self, cluster: $crate::Level) {
                $(if cluster < $crate::Level::LOWEST$(.max($level))?
                    && !$crate::extension::is_must_understand($tag)
                {
                    self.$($tagged).+ = Default::default();
                })+
            })?
        }
    };
}
pub(crate) use extension;

/// Encodes `body`, with the `unknown` fields of the record that it replaces.
pub(crate) fn encode<B: Serialize + Extension>(body: &B, unknown: Fields) -> Vec<u8> {
    let mut writer =
        Writer { positional: Vec::new(), has_positional: false, tagged: unknown.tagged() };
    body.write_extension(&mut writer);
    let Writer { positional: mut extension, has_positional, tagged } = writer;
    let mut value = wire::encode(body);
    if has_positional || !tagged.is_empty() {
        extension.extend(Fields::from_tagged(&tagged).encoded);
        let len = u32::try_from(extension.len()).expect("a record's value is shorter than 4 GiB");
        value.extend(len.to_le_bytes());
        value.extend(extension);
    }
    value
}

/// Decodes a value. Also returns the tagged fields that this build does not know.
pub(crate) fn decode<B: DeserializeOwned + Extension>(
    value: &[u8],
) -> Result<(B, Fields), DecodeError> {
    let (mut body, extension) = wire::decode_and_tail::<B, { Record::MAX_VALUE }>(value)?;
    let mut reader = Reader { rest: extension.unwrap_or_default(), tagged: TaggedValues::new() };
    body.read_extension(&mut reader)?;
    reader.index_tagged()?;
    Ok((body, Fields::from_tagged(&reader.tagged)))
}

pub(crate) fn is_must_understand(tag: u32) -> bool {
    tag % 2 == 1
}

pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Encodes a value's extension. Each method has a counterpart in [`Reader`].
#[derive(Debug)]
pub struct Writer {
    positional: Vec<u8>,
    /// Whether any positional field has a non-default value, and so must be written.
    has_positional: bool,
    tagged: TaggedValues,
}

impl Writer {
    /// A positional field, encoded as it is.
    pub(crate) fn plain<T: Serialize + Default + PartialEq>(&mut self, value: &T) {
        self.has_positional |= !is_default(value);
        self.positional.extend(wire::encode(value));
    }

    /// A positional field that is `Some` exactly if the extension is present.
    pub(crate) fn present<T: Serialize + Default>(&mut self, value: &Option<T>) {
        self.has_positional |= value.is_some();
        self.positional.extend(wire::encode(value.as_ref().unwrap_or(&T::default())));
    }

    /// A positional field that is encoded as an `Option`, with `None` for its default.
    pub(crate) fn optional<T: Serialize + Default + PartialEq>(&mut self, value: &T) {
        self.plain(&(!is_default(value)).then_some(value));
    }

    pub(crate) fn tagged<T: Serialize + Default + PartialEq>(&mut self, tag: u32, value: &T) {
        if !is_default(value) {
            self.tagged.insert(tag, wire::encode(value));
        }
    }
}

/// Reads a value's extension: first the positional fields in order, then tagged ones.
#[derive(Debug)]
pub struct Reader<'a> {
    rest: &'a [u8],
    /// The tagged fields that have not been read.
    tagged: TaggedValues,
}

impl Reader<'_> {
    pub(crate) fn plain<T: DeserializeOwned + Default>(&mut self) -> Result<T, DecodeError> {
        self.present().map(Option::unwrap_or_default)
    }

    pub(crate) fn present<T: DeserializeOwned>(&mut self) -> Result<Option<T>, DecodeError> {
        if self.rest.is_empty() {
            return Ok(None);
        }
        let (value, rest) = wire::decode_prefix::<T, { Record::MAX_VALUE }>(self.rest)?;
        self.rest = rest;
        Ok(Some(value))
    }

    pub(crate) fn optional<T: DeserializeOwned + Default>(&mut self) -> Result<T, DecodeError> {
        self.plain().map(Option::unwrap_or_default)
    }

    pub(crate) fn tagged<T: DeserializeOwned + Default>(
        &mut self,
        tag: u32,
    ) -> Result<T, DecodeError> {
        self.index_tagged()?;
        match self.tagged.remove(&tag) {
            Some(bytes) => wire::decode::<T, { Record::MAX_VALUE }>(&bytes),
            None => Ok(T::default()),
        }
    }

    /// Ignores the rest of the extension.
    pub(crate) fn skip(&mut self) {
        self.rest = &[];
    }

    /// Reads all that is left as tagged fields.
    fn index_tagged(&mut self) -> Result<(), DecodeError> {
        while let Some((tag, bytes)) = self.present::<(u32, Vec<u8>)>()? {
            let is_next = self.tagged.last_key_value().is_none_or(|(last, _)| *last < tag);
            if !is_next || self.tagged.len() == MAX_FIELDS {
                return Err(DecodeError::Field { tag });
            }
            self.tagged.insert(tag, bytes);
        }
        Ok(())
    }
}

/// Most tagged fields in one record.
const MAX_FIELDS: usize = 64;

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    /// A kind as today's build knows it.
    #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
    struct Today {
        core: u8,
        #[serde(skip)]
        flag: bool,
    }
    extension!(Today, positional: [flag as plain]);

    /// The same kind in a later build.
    #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
    struct Future {
        core: u8,
        #[serde(skip)]
        flag: bool,
        #[serde(skip)]
        note: String,
        #[serde(skip)]
        limit: Option<u16>,
    }
    extension!(
        Future,
        positional: [flag as plain],
        tagged: [2 => note since Level(8), 3 => limit since Level(9)]
    );

    #[test]
    fn default_fields_take_no_bytes_and_need_no_level() {
        let future = Future { core: 7, ..Future::default() };
        assert_eq!(encode(&future, Fields::default()), [7]);
        assert_eq!(future.extension_level(), Level::LOWEST);
    }

    #[test]
    fn tagged_fields_follow_the_positional_ones() {
        let future = Future { core: 7, note: "a".into(), limit: Some(9), ..Future::default() };
        let bytes = encode(&future, Fields::default());
        assert_eq!(bytes, [7, 9, 0, 0, 0, 0, 2, 2, 1, b'a', 3, 2, 1, 9]);
        assert_eq!(future.extension_level(), Level(9));
        assert_eq!(decode::<Future>(&bytes).unwrap(), (future, Fields::default()));
        assert_eq!(decode::<Today>(&bytes).unwrap().1.must_understand(), Some(3));
    }

    #[test]
    fn only_optional_fields_above_the_level_are_omitted() {
        let mut future = Future { note: "a".into(), limit: Some(9), ..Future::default() };
        future.omit_fields_above(Level(8));
        assert_eq!((future.note.as_str(), future.limit), ("a", Some(9)));
        future.omit_fields_above(Level(7));
        assert_eq!((future.note.as_str(), future.limit), ("", Some(9)));
    }

    #[test]
    fn an_unknown_field_survives_a_rewrite() {
        let future = Future { core: 7, note: "keep".into(), ..Future::default() };
        let (today, unknown) = decode::<Today>(&encode(&future, Fields::default())).unwrap();
        assert_eq!(unknown.must_understand(), None);
        let rewritten = encode(&Today { flag: true, ..today }, unknown);
        assert_eq!(decode::<Future>(&rewritten).unwrap().0, Future { flag: true, ..future });
    }

    #[test]
    fn malformed_extensions_are_rejected() {
        let value = |fields: &[u8]| {
            let len = u32::try_from(fields.len() + 1).unwrap().to_le_bytes();
            decode::<Today>(&[&[7][..], &len, &[0], fields].concat())
        };
        assert!(value(&[2, 0, 4, 0]).is_ok());
        assert!(value(&[4, 0, 2, 0]).is_err(), "out of order");
        assert!(value(&[2, 0, 2, 0]).is_err(), "a tag twice");
        assert!(value(&[2, 5, 0]).is_err(), "truncated");
        let many = |count: u8| (0..count).flat_map(|n| [n, 0]).collect::<Vec<_>>();
        assert!(value(&many(64)).is_ok());
        assert!(value(&many(65)).is_err());
    }
}
