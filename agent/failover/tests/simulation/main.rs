//! Runs the real controller on modelled hosts, on a virtual clock.

mod chaos;
mod completion;
mod failed_starts;
mod host;
mod loss;
mod recreation;
mod scenarios;
mod single_copy;
mod turns;
mod world;
