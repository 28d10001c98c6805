//! Fuzz target: Compose files. Each message is a file, and later files override earlier ones.

use crate::{Request, Severity, Source, read};

/// Valid files, and a file with an override.
pub fn seeds() -> Vec<Vec<Vec<u8>>> {
    let seeds: [&[&str]; 7] = [
        &[include_str!("../../tests/corpus/good/documented_fragments.yaml")],
        &[include_str!("../../tests/corpus/good/documented_health.yaml")],
        &[include_str!("../../tests/corpus/good/documented_networks.yaml")],
        &[include_str!("../../tests/corpus/good/documented_ports.yaml")],
        &[include_str!("../../tests/corpus/good/own_settings.yaml")],
        &[BASE],
        &[BASE, OVERRIDE],
    ];
    seeds.map(|files| files.iter().map(|file| file.as_bytes().to_vec()).collect()).into()
}

/// Reads the files, and returns whether they are valid.
///
/// # Panics
/// The verdict does not match the diagnostics, or a diagnostic has a variable's value or a control
/// character.
pub fn run(messages: &[Vec<u8>]) -> bool {
    let source = |(number, bytes): (usize, &Vec<u8>)| Source {
        name: format!("{number}.yaml"),
        text: String::from_utf8_lossy(bytes).into_owned(),
    };
    let request = Request {
        files: messages.iter().enumerate().map(source).collect(),
        environment: [("S".to_owned(), SECRET.to_owned())].into(),
        directory: Some("shop".into()),
        ..Request::default()
    };
    let (is_valid, diagnostics) = match read(&request) {
        Ok(parsed) => (true, parsed.notices),
        Err(problems) => (false, problems.0),
    };
    assert_eq!(is_valid, diagnostics.iter().all(|d| d.severity != Severity::Error));
    let is_in_files = request.files.iter().any(|file| file.text.to_lowercase().contains(SECRET));
    for shown in diagnostics.iter().map(ToString::to_string) {
        assert!(is_in_files || !shown.to_lowercase().contains(SECRET), "{shown}");
        assert!(!shown.contains(|c: char| c.is_control() && c != '\n'), "{shown:?}");
    }
    is_valid
}

const SECRET: &str = "k7qz93xw1v";

const BASE: &str = r#"name: ${N:-shop}
x-base: &base
  labels: {a: "$S", b: 0x1f, c: 2001-01-01T10:00:00.5+02:00, d: "^$$x$"}
  healthcheck: {test: [CMD, "${S:?no}"], interval: "${S:+1s}"}
networks:
  back: {name: "n-$S", ipam: {config: [{subnet: "${NET:-10.1.0.0/24}"}]}}
services:
  web:
    <<: *base
    hostname: h-$S
    ports: ["${P:-${Q-80}}:80", {target: 81, name: $S}]
    networks: {back: {aliases: [$S], ipv4_address: 10.1.0.9}}
  db: {extends: job, profiles: [], links: ["web:l$S"], networks: [back]}
  job: {volumes: ["$S:/data"], x-overlayd: {allow_from: [$S], allow_to: ["*.a:1", $S], sources: ["::/0"]}}
"#;

const OVERRIDE: &str = "services:
  web:
    ports: !override [8080:80/udp]
    labels: [e=$S]
---
services: {web: {hostname: !reset null}, off: {profiles: [$S]}, host: {network_mode: $S}}
";
