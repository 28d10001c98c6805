#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod access;
mod cache;
#[cfg(test)]
mod fixtures;
mod graph;
mod groups;
mod layout;
mod pages;
mod params;
mod probe;
mod server;
mod source;
#[cfg(test)]
mod tests;

pub use server::Dashboard;
