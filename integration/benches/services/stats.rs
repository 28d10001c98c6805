//! Medians and ratios of repeated measurements.

use anyhow::Result;
use integration::{Feature, missing};

/// Returns the median.
pub(crate) fn median(mut values: Vec<f64>) -> f64 {
    assert!(!values.is_empty(), "something was measured");
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// The lower quartile, the median and the upper quartile.
pub(crate) fn quartiles(mut values: Vec<f64>) -> [f64; 3] {
    values.sort_by(f64::total_cmp);
    [1, 2, 3].map(|quartile| values[values.len() * quartile / 4])
}

/// Interleaved measurements of several variants, so that noise affects all equally.
pub(crate) struct Turns {
    /// Indexed by variant, then by round.
    values: Vec<Vec<f64>>,
}

impl Turns {
    /// Runs the measurements, after one extra warm-up round that is discarded.
    pub(crate) fn take(
        rounds: usize,
        things: usize,
        mut measure: impl FnMut(usize) -> Result<f64>,
    ) -> Result<Self> {
        let mut values = vec![Vec::new(); things];
        for round in 0..=rounds {
            for offset in 0..things {
                // Rotate the order, so that no variant always runs first.
                let thing = (round + offset) % things;
                let value = measure(thing)?;
                if round > 0 {
                    values[thing].push(value);
                }
            }
        }
        Ok(Self { values })
    }

    pub(crate) fn median(&self, thing: usize) -> f64 {
        median(self.values[thing].clone())
    }

    /// The median of the per-round ratios of `thing` to `of`.
    pub(crate) fn ratio(&self, thing: usize, of: usize) -> f64 {
        median(self.ratios(thing, of))
    }

    /// The ratio of one thing to another in each round.
    pub(crate) fn ratios(&self, thing: usize, of: usize) -> Vec<f64> {
        self.values[thing].iter().zip(&self.values[of]).map(|(a, b)| a / b).collect()
    }
}

/// Prints a heading, and returns whether this machine has the features. If not, prints the reason.
pub(crate) fn begin_section(heading: &str, needs: &[Feature]) -> bool {
    println!("\n### {heading}\n");
    missing(needs).inspect(|(_, why)| println!("Not measured: {why}.")).is_none()
}

/// Prints a table with one column for each size, and the ratio of the last column to the first.
pub(crate) fn print_ratios<const N: usize>(
    unit: &str,
    sizes: &[usize],
    rows: [&str; N],
    columns: &[[f64; N]],
) {
    let heads: Vec<_> = sizes.iter().map(|size| format!("{size} {unit}")).collect();
    print_columns(&heads, rows, columns);
}

/// Prints a table with these columns, and the ratio of the last column to the first.
pub(crate) fn print_columns<const N: usize>(
    heads: &[String],
    rows: [&str; N],
    columns: &[[f64; N]],
) {
    println!("| Measure | {} | Ratio |\n|{}", heads.join(" | "), "---|".repeat(heads.len() + 2));
    for (n, row) in rows.iter().enumerate() {
        let cells: Vec<_> = columns.iter().map(|column| format!("{:.1}", column[n])).collect();
        let ratio = columns[columns.len() - 1][n] / columns[0][n];
        let ratio = if ratio.is_finite() { format!("{ratio:.2}") } else { "-".into() };
        println!("| {row} | {} | {ratio} |", cells.join(" | "));
    }
}

/// Pearson's chi-squared statistic.
pub(crate) fn chi_square(seen: &[f64], expected: &[f64]) -> f64 {
    seen.iter().zip(expected).map(|(s, e)| (s - e).powi(2) / e).sum()
}
