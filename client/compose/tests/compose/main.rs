//! Tests of reading Compose files.

mod advice;
mod aliases;
mod availability;
mod containers;
mod corpus;
mod credentials;
mod deploy;
mod files;
mod limits;
mod lists;
mod names;
mod restrictions;
mod text;
mod values;
