//! Reads the settings of volumes.
