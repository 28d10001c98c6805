//! Tests of reading Compose files.

mod aliases;
mod containers;
mod corpus;
mod files;
mod limits;
mod names;
mod text;
mod values;
