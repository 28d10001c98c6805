//! Input beyond a limit is refused with the limit and a place, in bounded memory.

use std::env;
use std::process::Command;

use compose::{MAX_FILE_BYTES, Request, Source, read};

/// The test runs itself again in a process with 512 MiB of address space.
#[test]
fn oversized_input_is_refused_under_a_memory_cap() {
    if env::var_os(CAPPED).is_some() {
        return refuse_all();
    }
    let output = Command::new("sh")
        .args(["-c", "ulimit -v 524288 && exec \"$@\"", "sh"])
        .arg(env::current_exe().expect("the test binary"))
        .args(["--exact", "limits::oversized_input_is_refused_under_a_memory_cap"])
        .env(CAPPED, "1")
        // glibc reserves 64 MiB of address space for each further arena.
        .env("MALLOC_ARENA_MAX", "1")
        .output()
        .expect("sh runs");
    let shown = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && shown.contains("1 passed"), "{shown}");
}

fn refuse_all() {
    let long = "x".repeat(100_000);
    let label = |value: &str| format!("services:\n  web:\n    labels:\n      a: {value}\n");
    let nested = |open: &str, close: &str, count| open.repeat(count) + &close.repeat(count);
    let aliases = |first: &str, each: &str, count: usize| {
        let level = |n| format!("x-{n}: &a{n} {}\n", each.replace('*', &format!("*a{}", n - 1)));
        format!("x-0: &a0 {first}\n") + &(1..count).map(level).collect::<String>()
    };
    let ten = "[*, *, *, *, *, *, *, *, *, *]";

    refused("", &aliases(&long, ten, 6), "f:4:", "64 MiB");
    refused("", &aliases(&format!("{{k: {long}}}"), "{<<: *}", 1_000), "f:", "64 MiB");
    refused("", &aliases("x", ten, 10), "f:7:", "500000 values");
    refused("", &aliases("x", "[[[[*]]]]", 1_000), "f:26:", "100 levels");
    refused("", &format!("a: {}", nested("[", "]", 100_000)), "f:1:", "100 levels");
    refused("", &"- ".repeat(100_000), "f:1:", "100 levels");
    refused("", &"--- {}\n".repeat(2_000), "f:1001:", "1000 YAML documents");
    refused("", &format!("? {long}\n: 1"), "f:1:3", "1024 bytes");
    refused("", &label(&long), "f:4:10", "48 KiB");
    refused("", &label(&nested("${U:-", "}", 10_000)), "f:4:10", "100 levels");
    refused(&format!("A={long}"), &label(&"$A".repeat(10_000)), "f:4:10", "1 MiB");
    refused(&format!("A={long}"), &format!("x-a: [{}]", "$A,".repeat(10_000)), "f:1:", "64 MiB");
    refused(&format!("A=x\n{}", "A=$A$A\n".repeat(100)), &label("x"), ".env:22:3", "1 MiB");
    refused(&format!("A={long}\n{}", "B=$A\n".repeat(10_000)), &label("x"), ".env:", "64 MiB");
    refused("", &format!("services: {{web: {{ports: [{}]}}}}", "x,".repeat(5_000)), "f:1:", "200");
    refused("", &aliases(&"$U".repeat(10_000), ten, 3), "f:1:", "500000 values");
    let numbers: Vec<_> = (1..20_000).map(|number| format!("'{number}'")).collect();
    let ports = format!("x-overlayd: {{ingress: &n [{}]}}, ports: *n", numbers.join(","));
    refused("", &format!("services: {{web: {{{ports}}}}}"), "f:1:", "500000 values");
    let huge = "#".repeat(MAX_FILE_BYTES + 1);
    refused("", &huge, "f:1:1", "16 MiB");
    refused(&huge, &label("x"), ".env:1:1", "16 MiB");
}

#[track_caller]
fn refused(env: &str, compose: &str, place: &str, limit: &str) {
    let request = Request {
        files: vec![Source { name: "f".into(), text: compose.into() }],
        env_files: vec![Source { name: ".env".into(), text: env.into() }],
        project: Some("shop".into()),
        ..Request::default()
    };
    let shown = read(&request).map(|_| ()).expect_err("refused").to_string();
    let limit = format!("the limit is {limit}");
    assert!(shown.lines().any(|line| line.starts_with(place) && line.ends_with(&limit)), "{shown}");
    assert!(shown.len() < 50_000, "{} bytes of diagnostics", shown.len());
}

/// Set in the process that has the memory cap.
const CAPPED: &str = "OVERLAYD_TEST_CAPPED";
