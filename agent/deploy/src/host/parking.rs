//! Parks containers, and brings them back.
