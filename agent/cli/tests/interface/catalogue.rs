//! Error and problem codes. The `codes` crate lists them, and the calls of `Failure`'s constructors
//! give their HTTP statuses.

use std::collections::BTreeSet;

use codes::{ErrorCode, ProblemCode};
use syn::parse_quote;

use crate::snapshot::Interface;
use crate::source::{self, Crate, string};

const CATALOGUE: &str = "agent/codes";
/// Multi-word codes that also have another meaning: `data_plane` is the subject of an event,
/// and `no_address` is a state of a standby.
const HOMONYMS: &[&str] = &["data_plane", "no_address"];
const STATUSES: [(&str, u16); 6] = [
    ("bad_request", 400),
    ("forbidden", 403),
    ("not_found", 404),
    ("conflict", 409),
    ("internal", 500),
    ("unavailable", 503),
];

pub(crate) fn add(interface: &mut Interface, crates: &[Crate]) {
    ErrorCode::ALL.iter().for_each(|code| interface.add(format!("error {code}")));
    ProblemCode::ALL.iter().for_each(|code| interface.add(format!("problem {code}")));
    crates.iter().for_each(|source| add_statuses(interface, source));
}

fn add_statuses(interface: &mut Interface, source: &Crate) {
    source.scan(|tokens| {
        let Some((status, arguments)) = constructor_call(tokens) else { return };
        let code = match arguments {
            ["ErrorCode", ":", ":", variant, ..]
            | ["codes", ":", ":", "ErrorCode", ":", ":", variant, ..] => {
                ErrorCode::ALL.iter().copied().find(|code| format!("{code:?}") == *variant)
            }
            // The code depends on the value of another error.
            [_, ".", "code", "(", ")", ..] => return,
            _ => string(arguments[0]).and_then(|literal| literal.parse().ok()),
        };
        let code = code.unwrap_or_else(|| {
            panic!("{}: write the code as ErrorCode::Variant: {}", source.name, excerpt(tokens))
        });
        interface.add(format!("error {code}: status {status}"));
    });
}

/// If `tokens` start with a call of a `Failure` constructor that takes a code, returns its status
/// and the tokens after `(`.
fn constructor_call<'a>(tokens: &'a [&'a str]) -> Option<(u16, &'a [&'a str])> {
    let ["Failure" | "Self", ":", ":", constructor, "(", arguments @ ..] = tokens else {
        return None;
    };
    STATUSES.iter().find(|(name, _)| name == constructor).map(|(_, status)| (*status, arguments))
}

/// Finds codes that are written as string literals. Multi-word codes are found anywhere. A single
/// word, such as `removed`, is found only where a code is expected, because it is also an ordinary
/// word.
fn literal_codes(source: &Crate) -> BTreeSet<String> {
    let is_code =
        |text: &str| text.parse::<ErrorCode>().is_ok() || text.parse::<ProblemCode>().is_ok();
    let mut found = BTreeSet::new();
    source.scan(|tokens| {
        let literals: Vec<&str> = match tokens {
            ["problem", "(", "&", "format", "!", "(", code, ..]
            | ["problem", "(", code, ..]
            | ["code", ":", code, ..]
            | [".", "code", "=" | "!", "=", code, ..]
            | [".", "code", "(", ")", "=" | "!", "=", "Some", "(", code, ..]
            | [".", "code", "(", ")", "=" | "!", "=", code, ..] => {
                string(code).into_iter().collect()
            }
            // The body of a method `code`, or the arms of a `match` on a code.
            [
                "fn",
                "code",
                "(",
                "&",
                "self",
                ")",
                "-",
                ">",
                "&",
                "'",
                "static",
                "str",
                body @ ..,
            ] => strings_in_block(body),
            [".", "code", "(", ")", body @ ..]
            | [".", "code", ".", "as_str", "(", ")", body @ ..] => {
                strings_in_block(body).into_iter().filter(|text| is_code(text)).collect()
            }
            _ => match constructor_call(tokens) {
                Some((_, arguments)) => string(arguments[0]).into_iter().collect(),
                None => string(tokens[0])
                    .filter(|literal| {
                        literal.contains('_') && is_code(literal) && !HOMONYMS.contains(literal)
                    })
                    .into_iter()
                    .collect(),
            },
        };
        found.extend(literals.into_iter().map(str::to_owned));
    });
    found
}

/// The string literals in the block that `tokens` start with, if they start with one.
fn strings_in_block<'a>(tokens: &[&'a str]) -> Vec<&'a str> {
    let mut depth = 0;
    let block = tokens.iter().copied().take_while(|token| {
        depth += i32::from(*token == "{") - i32::from(*token == "}");
        depth > 0
    });
    block.filter_map(string).collect()
}

fn excerpt(tokens: &[&str]) -> String {
    tokens[..tokens.len().min(12)].concat()
}

fn product_crates() -> impl Iterator<Item = Crate> {
    source::workspace().into_iter().filter(|source| source.name != CATALOGUE)
}

#[test]
fn product_code_has_no_literal_codes() {
    let mut found = Vec::new();
    for source in product_crates() {
        let literals = literal_codes(&source).into_iter();
        found.extend(literals.map(|literal| format!("{}: {literal:?}", source.name)));
    }
    assert!(
        found.is_empty(),
        "use ErrorCode or ProblemCode instead of these string literals:\n  {}",
        found.join("\n  ")
    );
}

#[test]
fn every_code_is_used() {
    let errors = ErrorCode::ALL.iter().map(|code| format!("ErrorCode::{code:?}"));
    let problems = ProblemCode::ALL.iter().map(|code| format!("ProblemCode::{code:?}"));
    let mut unused: BTreeSet<String> = errors.chain(problems).collect();
    // Only an agent of 0.5.0 reports it.
    unused.remove("ProblemCode::ForwardingInherited");
    for source in product_crates() {
        source.scan(|tokens| {
            if let [name @ ("ErrorCode" | "ProblemCode"), ":", ":", variant, ..] = tokens {
                unused.remove(&format!("{name}::{variant}"));
            }
        });
    }
    assert!(unused.is_empty(), "no product code names these variants: {unused:#?}");
}

#[test]
fn statuses_come_from_constructor_calls() {
    let file: syn::File = parse_quote! {
        fn f() {
            Failure::conflict(ErrorCode::NotJoined, "m");
            Self::internal(codes::ErrorCode::Disk, &error);
            Failure::conflict(error.code(), "m");
        }
    };
    let source = Crate::new("sample", file.items);
    let mut interface = Interface::default();
    add_statuses(&mut interface, &source);
    assert_eq!(interface.lines(), ["error disk: status 500", "error not_joined: status 409"]);
    assert_eq!(literal_codes(&source), BTreeSet::new());
}

#[test]
fn literal_codes_are_found_where_they_are_raised_and_matched() {
    let file: syn::File = parse_quote! {
        fn code(&self) -> &'static str { "a" }
        fn f() {
            Failure::conflict("b", "message");
            problem("c", "message");
            problem(&format!("d_{word}"), "message");
            Problem { code: "e".into() };
            error.code() == Some("f") || failure.code != "g";
            match failure.code.as_str() { "gone" => "text", _ => "" }
            let (state, code) = ("removed", "not_joined");
        }
    };
    let found = Vec::from_iter(literal_codes(&Crate::new("sample", file.items)));
    assert_eq!(found, ["a", "b", "c", "d_{word}", "e", "f", "g", "gone", "not_joined"]);
}
