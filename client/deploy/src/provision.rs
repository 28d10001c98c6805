//! `overlayd node add` and `node upgrade`: install overlayd on hosts over SSH.
//!
//! Both commands check every host and every file before the first change. A rerun inspects the
//! hosts, and does what is left.

pub(crate) mod add;
mod artifact;
pub(crate) mod eligibility;
mod health;
pub(crate) mod host_key;
mod join;
mod machine;
mod member;
pub(crate) mod membership;
mod source;
pub(crate) mod upgrade;
mod version;
mod wait;
