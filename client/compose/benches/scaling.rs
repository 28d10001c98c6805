//! Measures how parsing time grows with the input: `cargo bench -p compose --bench scaling`. A
//! ratio near 10 is linear, and a ratio near 100 is quadratic.

use std::hint::black_box;
use std::time::{Duration, Instant};

use compose::{Request, Source, read};

/// A benchmark case: its name, the smaller of its two sizes, and a function that generates the
/// `.env` file and the Compose file for a given size.
type Shape = (&'static str, usize, fn(usize) -> (String, String));

const SHAPES: [Shape; 12] = [
    ("`.env` lines", 5_000, |n| (repeat(n, "V#=${V0:-x}\n"), web(""))),
    ("invalid `.env` lines", 5_000, |n| (repeat(n, "V #\n"), web(""))),
    ("nested defaults", 9, |n| {
        let nested = format!("{}x{}", "${U:-".repeat(n), "}".repeat(n));
        (String::new(), web(&format!("command: [{}]", repeat(500, &format!("'{nested}',")))))
    }),
    ("unset variables", 2_000, |n| {
        (repeat(n, "V#=x\n"), web(&format!("labels: {{{}}}", repeat(n, "k#: $U#,"))))
    }),
    ("labels in a mapping", 2_000, |n| {
        ("V=x".into(), web(&format!("labels: {{{}}}", repeat(n, "k#: $V,"))))
    }),
    ("labels in a list", 2_000, |n| {
        (String::new(), web(&format!("labels: [{}]", repeat(n, "k#=v,"))))
    }),
    ("services", 1_000, |n| (String::new(), services(n, "ports: ['80']"))),
    ("overridden services", 1_000, |n| {
        (String::new(), format!("{}---\n{}", services(n, "image: a"), services(n, "image: b")))
    }),
    ("services with a merge key", 1_000, |n| {
        (String::new(), format!("x-a: &a {{labels: {{a: b}}}}\n{}", services(n, "<<: *a")))
    }),
    ("services with a volume", 1_000, |n| {
        (String::new(), services(n, "volumes: ['v#:/v']") + "volumes:\n" + &repeat(n, " v#:\n"))
    }),
    ("networks", 1_000, |n| {
        (String::new(), services(n, "networks: [n#]") + "networks:\n" + &repeat(n, " n#:\n"))
    }),
    ("errors", 1_000, |n| {
        (String::new(), services(n, "networks: [m#]") + "networks:\n" + &repeat(n, " n#:\n"))
    }),
];

fn main() {
    println!("| Input | Size | Time | Time for 10 × the size | Ratio |\n|---|--:|--:|--:|--:|");
    for (name, size, files) in SHAPES {
        let [small, large] = [size, 10 * size].map(|size| time(files(size)));
        let ratio = large.as_secs_f64() / small.as_secs_f64();
        println!("| {name} | {size} | {small:.1?} | {large:.1?} | {ratio:.1} |");
    }
}

/// The fastest of three runs.
fn time((env, compose): (String, String)) -> Duration {
    let request = Request {
        files: vec![Source { name: "compose.yaml".into(), text: compose }],
        env_files: vec![Source { name: ".env".into(), text: env }],
        project: Some("bench".into()),
        ..Request::default()
    };
    let run = |_| {
        let start = Instant::now();
        drop(black_box(read(&request)));
        start.elapsed()
    };
    (0..3).map(run).min().expect("three runs")
}

/// `count` copies of `text`, each with its number in place of `#`.
fn repeat(count: usize, text: &str) -> String {
    (0..count).map(|number| text.replace('#', &number.to_string())).collect()
}

fn services(count: usize, settings: &str) -> String {
    format!("services:\n{}", repeat(count, &format!(" s#: {{{settings}}}\n")))
}

fn web(settings: &str) -> String {
    format!("services:\n web:\n  {settings}\n")
}
