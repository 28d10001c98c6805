//! `simulate`: prints the table of simulated results.

use std::process::ExitCode;
use std::time::Instant;

use clap::{Parser, ValueEnum};
use simulation::{Line, Options, Row, Table};

/// Simulates a cluster on a virtual clock, and prints the results as a Markdown table
#[derive(Parser)]
#[command(name = "simulate")]
struct Arguments {
    /// Rows to run [default: all]
    #[arg(value_enum)]
    rows: Vec<Row>,
    #[command(flatten)]
    options: Options,
}

fn main() -> ExitCode {
    let Arguments { rows, options } = Arguments::parse();
    let rows = if rows.is_empty() { Row::value_variants() } else { &rows };
    println!("| Simulated, {} nodes, seed {} | Result | Sample |", options.nodes, options.seed);
    println!("|---|---|---|");
    let (mut table, mut code) = (Table::new(options), ExitCode::SUCCESS);
    for row in rows {
        let started = Instant::now();
        match table.measure(*row) {
            Ok(lines) => {
                for Line { measure, result, sample } in lines {
                    println!("| {measure} | {result} | {sample} |");
                }
                eprintln!("{row:?} took {:.1?}", started.elapsed());
            }
            Err(violation) => {
                eprintln!("error: {row:?}: {violation}");
                code = ExitCode::FAILURE;
            }
        }
    }
    code
}
