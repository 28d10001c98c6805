//! The catalogue of error and problem codes.
