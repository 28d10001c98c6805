//! Types that the keeper shares with crates that do no I/O.
