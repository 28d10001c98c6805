//! Queries about this host: its addresses, interfaces and network namespaces, and NSS look-ups.

pub(crate) mod advertise;
pub(crate) mod interfaces;
pub(crate) mod netns;
pub mod nss;
pub(crate) mod own_ports;
pub(crate) mod resolve;
pub(crate) mod routing;
