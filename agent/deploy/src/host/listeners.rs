//! Reads the TCP ports on which a container listens.
