#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod catalogue;
mod causes;
mod class;
mod errors;
mod problems;

pub use catalogue::UnknownCode;
pub use class::{Actor, Severity};
pub use errors::ErrorCode;
pub use problems::ProblemCode;
