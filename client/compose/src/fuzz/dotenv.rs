//! Fuzz target: `.env` files. Each message is a file, and later files override earlier ones.

use crate::diagnostic::Findings;
use crate::dotenv;
use crate::interpolate::Variables;

/// Files with every form of line.
pub fn seeds() -> Vec<Vec<Vec<u8>>> {
    let seeds: [&[&str]; 3] = [
        &["\u{feff}# comment\r\nexport A=1 # note\r\nB: two words\r\nBARE\r\nGRÖSSE=$2y$10$\r\n"],
        &["A='it\\'s\n$B'\nB=\"\\0101\\n\\\\\\$A \\\"$A\\\"\" # note\n"],
        &["A=${HOME:?no}\n", "A=$A$A\nB=${C:-${A:+{x}}}\n"],
    ];
    seeds.map(|files| files.iter().map(|file| file.as_bytes().to_vec()).collect()).into()
}

/// Reads the files, and returns whether every line is valid.
///
/// # Panics
/// The variables change when they are written to a file and read again.
pub fn run(messages: &[Vec<u8>]) -> bool {
    let files: Vec<_> =
        messages.iter().map(|bytes| String::from_utf8_lossy(bytes).into()).collect();
    let (variables, is_valid) = read(&files);
    let line = |(name, value): (&String, &String)| {
        let value = value.replace('\\', "\\\\").replace('"', "\\\"").replace('$', "\\$");
        format!("export {name}=\"{value}\"\n")
    };
    let written = variables.iter().map(line).collect();
    assert_eq!(read(&[written]), (variables, true));
    is_valid
}

fn read(files: &[String]) -> (Variables, bool) {
    let environment = [("HOME".to_owned(), "/root".to_owned())].into();
    let mut variables = Variables::new();
    let mut findings = Findings::default();
    for text in files {
        dotenv::read(&".env".into(), text, &environment, &mut variables, &mut findings);
    }
    (variables, findings.into_sorted(&[]).is_empty())
}
