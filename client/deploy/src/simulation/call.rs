//! What a running script has been given.

use super::project::File;

pub(super) struct Call<'a> {
    pub(super) node: &'a str,
    pub(super) arguments: &'a [String],
    pub(super) input: &'a str,
    pub(super) file: &'a File,
}
