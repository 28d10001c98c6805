//! Limits on the size of the input. Real files stay far below them; they bound the memory and time
//! that any input can take.

use std::fmt;

/// Maximum size of one Compose file or `.env` file, in bytes.
pub const MAX_FILE_BYTES: usize = 16 << 20;
/// Maximum number of YAML documents in a file.
pub(super) const MAX_DOCUMENTS: usize = 1_000;
/// Maximum nesting of lists and mappings, aliases included, and of defaults in `${A:-${B:-…}}`.
pub(super) const MAX_DEPTH: usize = 100;
/// Maximum length of a mapping key, in bytes. It bounds the diagnostics, which quote keys.
pub(super) const MAX_KEY_BYTES: usize = 1_024;
/// Maximum number of bytes that variables add to one value.
pub(super) const MAX_SUBSTITUTED_BYTES: usize = 1 << 20;
/// Maximum length of a label's value, in bytes. It equals the size limit of a service's record.
pub(super) const MAX_LABEL_BYTES: usize = types::spec::check::MAX_LEN;
/// Maximum number of errors that are reported.
pub(super) const MAX_ERRORS: usize = 200;
/// Maximum number of notices that are collected.
pub(super) const MAX_NOTICES: usize = 10_000;
/// Maximum number of keys, values, variables and uses of variables in all files, with aliases
/// expanded.
const MAX_VALUES: usize = 500_000;
/// Maximum bytes of text in all files, with aliases and variables expanded.
const MAX_TEXT_BYTES: usize = 64 << 20;

/// A limit that the input exceeds. Prints as the error message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Limit {
    FileBytes,
    Documents,
    Depth,
    KeyBytes,
    DefaultsDepth,
    SubstitutedBytes,
    LabelBytes,
    Values,
    TextBytes,
}

impl fmt::Display for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (what, limit, unit) = match self {
            Self::FileBytes => ("the file is too large", MAX_FILE_BYTES >> 20, "MiB"),
            Self::Documents => ("the file is too long", MAX_DOCUMENTS, "YAML documents"),
            Self::Depth => ("lists and mappings are nested too deeply", MAX_DEPTH, "levels"),
            Self::KeyBytes => ("the key is too long", MAX_KEY_BYTES, "bytes"),
            Self::DefaultsDepth => ("variable defaults are nested too deeply", MAX_DEPTH, "levels"),
            Self::SubstitutedBytes => {
                ("variables add too much text to this value", MAX_SUBSTITUTED_BYTES >> 20, "MiB")
            }
            Self::LabelBytes => {
                ("the value is too long for a record", MAX_LABEL_BYTES >> 10, "KiB")
            }
            Self::Values => ("the expanded files are too large", MAX_VALUES, "values"),
            Self::TextBytes => ("the expanded files are too large", MAX_TEXT_BYTES >> 20, "MiB"),
        };
        write!(f, "{what}: the limit is {limit} {unit}")
    }
}

/// An amount of input.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Size {
    pub(super) values: usize,
    pub(super) bytes: usize,
}

impl Size {
    pub(super) fn of_strings<'a>(strings: impl Iterator<Item = &'a String>) -> Self {
        strings.fold(Self::default(), |size, text| Self {
            values: size.values + 1,
            bytes: size.bytes + text.len(),
        })
    }
}

/// The input that all files of a stack have expanded to so far.
#[derive(Debug, Default)]
pub(super) struct Budget(Size);

impl Budget {
    /// Accounts for `size`. Call it before allocating that much.
    pub(super) fn charge(&mut self, size: Size) -> Result<(), Limit> {
        self.0.values += size.values;
        self.0.bytes += size.bytes;
        self.check()
    }

    /// Fails once a charge has failed.
    pub(super) fn check(&self) -> Result<(), Limit> {
        if self.0.values > MAX_VALUES {
            Err(Limit::Values)
        } else if self.0.bytes > MAX_TEXT_BYTES {
            Err(Limit::TextBytes)
        } else {
            Ok(())
        }
    }
}
