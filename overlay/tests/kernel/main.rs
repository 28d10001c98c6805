//! Tests against the real kernel. They need root, and run with `--run-ignored all`.

mod common;
mod dumps;
mod flows;
mod guards;
mod mesh;
mod notices;
mod policies;
mod rules;
mod two_hosts;
