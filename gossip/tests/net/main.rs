//! Real nodes over loopback. Each has its own address, port, database and keys; they share only the
//! runtime.

mod hostile;
mod joining;
mod life;
mod node;
