#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod access;
#[cfg(test)]
mod fixtures;
mod graph;
mod layout;
mod pages;
mod params;
mod probe;
mod server;
mod source;
#[cfg(test)]
mod tests;

pub use server::Dashboard;
