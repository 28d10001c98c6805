//! The rows of `overlayd stack stats`.

use deploy::ContainerUsage;

use crate::terminal::output::optional;
use crate::terminal::template::Field;

pub(super) const COLUMNS: &[&str] =
    &["ID", "Name", "Node", "Cpu", "CpuLimit", "Memory", "MemoryLimit"];

pub(super) const FIELDS: &[Field<ContainerUsage>] = &[
    ("ID", |usage| format!("{:.12}", usage.id)),
    ("Name", |usage| usage.name.clone()),
    ("Node", |usage| usage.node.clone()),
    ("Cpu", |usage| optional(usage.cpu_percent.map(|percent| format!("{percent:.1}%")))),
    ("CpuLimit", |usage| optional(usage.cpu_limit.map(|cpus| format!("{:.1}%", cpus * 100.0)))),
    ("Memory", |usage| optional(usage.memory_bytes.map(mebibytes))),
    ("MemoryLimit", |usage| optional(usage.memory_limit_bytes.map(mebibytes))),
];

/// The unit of `512M` in a Compose file.
fn mebibytes(bytes: u64) -> String {
    format!("{:.1}MiB", bytes as f64 / f64::from(1 << 20))
}
