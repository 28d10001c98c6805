//! The tables and the chart.

use std::fs;

use anyhow::{Context, Result};

use super::paths::{BASELINE, Hosts, Path, Route};
use crate::chart::{self, Row};
use crate::cost::Workload;
use crate::stats::{Turns, quartiles};

const CHART: [(&str, Path); 5] = [
    ("overlayd", Route::Plain.on(Hosts::Linux612)),
    ("overlayd, isolated", Route::Isolated.on(Hosts::Linux612)),
    ("Docker Swarm", Route::Plain.on(Hosts::Docker)),
    ("overlayd, fast path off", Route::Plain.on(Hosts::Off)),
    ("overlayd, no 6.12 limit", Route::Plain.on(Hosts::Default)),
];
const CAPTION: &str = "Work per processor-second; bare hosts are 1.00. Blue: Linux 6.12's features. Lines span the quartiles.";

pub(super) struct Report {
    /// The measured paths, starting with the baseline.
    pub(super) paths: Vec<Path>,
    /// The rates of each workload.
    pub(super) columns: Vec<Turns>,
}

impl Report {
    /// Prints the baseline's rates, and every other path as a ratio to them.
    pub(super) fn print_ratios(&self) {
        print_header(&["Path"]);
        let [gbit, requests, connections, datagrams] =
            [0, 1, 2, 3].map(|n| self.columns[n].median(0));
        println!(
            "| {BASELINE} | {gbit:.1} Gbit | {requests:.0} round trips | {connections:.0} connections | {datagrams:.0} round trips |"
        );
        let cell = |[low, ratio, high]: [f64; 3]| format!("{ratio:.2} ({low:.2} to {high:.2})");
        for &path in &self.paths[1..] {
            let cells: Vec<_> =
                self.ratios(path, BASELINE).into_iter().flatten().map(cell).collect();
            println!("| {path} | {} |", cells.join(" | "));
        }
    }

    /// Prints each path as a ratio to its references.
    pub(super) fn print_comparisons(&self) {
        println!("\nComparisons between paths: the median of the rounds' ratios.\n");
        print_header(&["Path", "As a ratio to"]);
        for &path in &self.paths {
            for reference in path.references() {
                let Some(ratios) = self.ratios(path, reference) else { continue };
                let cells: Vec<_> =
                    ratios.iter().map(|[_, ratio, _]| format!("{ratio:.2}")).collect();
                println!("| {path} | {reference} | {} |", cells.join(" | "));
            }
        }
    }

    pub(super) fn write_chart(&self, file: &str) -> Result<()> {
        let row = |(name, path): (&'static str, Path)| {
            let is_highlighted = path.hosts == Hosts::Linux612;
            Some(Row { name, is_highlighted, quartiles: self.ratios(path, BASELINE)? })
        };
        let rows: Vec<_> = CHART.into_iter().filter_map(row).collect();
        fs::write(file, chart::draw(CAPTION, &Workload::ALL.map(Workload::name), &rows))
            .with_context(|| format!("cannot write the chart to {file}"))
    }

    /// The quartiles of the rounds' ratios for each workload, if both paths were measured.
    fn ratios(&self, path: Path, reference: Path) -> Option<Vec<[f64; 3]>> {
        let index = |path| self.paths.iter().position(|measured| *measured == path);
        let (path, reference) = (index(path)?, index(reference)?);
        Some(self.columns.iter().map(|column| quartiles(column.ratios(path, reference))).collect())
    }
}

fn print_header(labels: &[&str]) {
    let titles = [labels, &Workload::ALL.map(Workload::name)].concat();
    println!("| {} |\n|{}", titles.join(" | "), "---|".repeat(titles.len()));
}
