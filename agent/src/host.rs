//! Queries about this host: its addresses, interfaces and network namespaces, NSS look-ups, and
//! echo probes.

pub(crate) mod advertise;
pub(crate) mod docker_traces;
pub(crate) mod echo;
pub(crate) mod interfaces;
pub(crate) mod netns;
pub mod nss;
pub(crate) mod own_ports;
pub(crate) mod resolve;
pub(crate) mod routing;
