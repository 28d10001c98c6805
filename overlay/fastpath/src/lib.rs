//! The eBPF fast path.
