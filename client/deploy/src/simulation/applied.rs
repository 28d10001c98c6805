//! The files that the model has deployed, from which `invariants` derives the allowed traffic.

use std::collections::BTreeSet;
use std::rc::Rc;

use api::types::ApplyRequest;

/// The files that are in effect, oldest first.
#[derive(Clone, Debug, Default)]
pub(super) struct FilesInEffect(pub(super) Vec<Rc<AppliedFile>>);

#[derive(Debug)]
pub(super) struct AppliedFile {
    pub(super) request: ApplyRequest,
    /// The versions of the containers that existed after its run.
    pub(super) versions: BTreeSet<Option<String>>,
}
