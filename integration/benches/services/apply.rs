//! Measures how the duration of `overlayd apply` grows with the number of services.

use std::fs;
use std::time::Instant;

use anyhow::Result;
use integration::Lab;

use crate::Effort;
use crate::stats::Turns;

pub(crate) fn run(effort: &Effort) -> Result<()> {
    println!("\n### Applying a Compose file\n");
    println!(
        "Duration of `overlayd apply` in a new one-host cluster. Each service has a DNS name, a virtual IP and a published port.\n"
    );
    println!(
        "| Services | First apply, ms | Ratio to the first row | Unchanged file, ms |\n|---|---|---|---|"
    );
    let mut again = vec![Vec::new(); effort.applied.len()];
    let times = Turns::take(effort.rounds.div_ceil(5), effort.applied.len(), |i| {
        // Each run uses a new cluster, because a cluster keeps the records of deleted objects.
        let lab = Lab::quiet(1)?;
        lab.form_cluster()?;
        let file = lab.directory().join("stack.yaml");
        fs::write(&file, stack(effort.applied[i]))?;
        let took = || {
            let begun = Instant::now();
            lab.host(1).overlayd(&["apply", "-f", &file.to_string_lossy()])?.ok()?;
            Ok::<_, anyhow::Error>(begun.elapsed().as_secs_f64() * 1e3)
        };
        let applied = took()?;
        again[i].push(took()?);
        Ok(applied)
    })?;
    for (i, (count, again)) in effort.applied.iter().zip(again).enumerate() {
        let again = crate::stats::median(again);
        println!("| {count} | {:.0} | {:.2} | {again:.0} |", times.median(i), times.ratio(i, 0));
    }
    Ok(())
}

fn stack(count: usize) -> String {
    let service = |n| format!("  s{n}:\n    networks: [many]\n    ports: ['{}:80']\n", 10_000 + n);
    let services: String = (0..count).map(service).collect();
    let subnet = "    ipam: {config: [{subnet: 10.200.0.0/16}]}";
    format!("name: p{count}\nservices:\n{services}networks:\n  many:\n{subnet}\n")
}
