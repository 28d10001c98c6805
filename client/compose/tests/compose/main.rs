//! Tests of reading Compose files.

mod advice;
mod aliases;
mod availability;
mod containers;
mod corpus;
mod deploy;
mod files;
mod limits;
mod lists;
mod names;
mod text;
mod values;
