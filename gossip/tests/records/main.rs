//! Tests of the state that the store and the view derive from given records.

mod admission_chain;
mod any_history;
mod backends;
mod changes;
mod compaction;
mod demoted_managers;
mod laws;
mod levels;
mod policies;
mod recreated;
mod removed_managers;
mod service_encoding;
mod service_laws;
mod services;
mod support;
mod view;
