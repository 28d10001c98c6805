//! Snapshot tests on a corpus of Compose files: the models of valid files and the diagnostics of
//! invalid ones.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use compose::{ParsedStack, Problems, Request, Source, read};

fn corpus(folder: &str) -> Vec<PathBuf> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/corpus").join(folder);
    let mut files: Vec<_> = fs::read_dir(folder)
        .expect("the corpus is there")
        .map(|entry| entry.expect("readable").path())
        .collect();
    files.sort();
    files
}

fn source(name: &str, text: &str) -> Source {
    Source { name: name.into(), text: text.into() }
}

/// Splits `text` into the files of one stack, each after a line `#### NAME`. The project directory
/// is `shop`.
fn files(text: &str) -> Request {
    let mut request = Request { directory: Some("shop".into()), ..Request::default() };
    let mut sources: Vec<Source> = Vec::new();
    for line in text.lines() {
        match line.strip_prefix("#### ") {
            Some(name) => sources.push(source(name, "")),
            None => {
                if sources.is_empty() {
                    sources.push(source("stack.yaml", ""));
                }
                let file = sources.last_mut().expect("just pushed");
                file.text += line;
                file.text += "\n";
            }
        }
    }
    let (env_files, files) = sources.into_iter().partition(|s| s.name.ends_with(".env"));
    request.env_files = env_files;
    request.files = files;
    request
}

fn try_read(text: &str) -> Result<ParsedStack, Problems> {
    read(&files(text))
}

#[test]
fn good_files_become_their_models() {
    let corpus = corpus("good");
    assert!(corpus.len() >= 10, "{corpus:?}");
    for path in corpus {
        let name = path.file_stem().expect("a name").to_string_lossy().into_owned();
        let text = fs::read_to_string(&path).expect("readable");
        let read = try_read(&text).unwrap_or_else(|problems| panic!("{name}:\n{problems}"));
        let mut shown = String::new();
        for notice in &read.notices {
            writeln!(shown, "{notice}").expect("writing to a string cannot fail");
        }
        shown += &serde_json::to_string_pretty(&read.stack).expect("a stack is JSON");
        insta::with_settings!({ snapshot_path => "../corpus/models", prepend_module_to_snapshot => false, omit_expression => true }, {
            insta::assert_snapshot!(name, shown);
        });
    }
}

#[test]
fn stored_documents_give_the_same_stacks() {
    let restricted_later = "
services: {web: {image: web, ports: ['8080:80']}}
#### production.yaml
services: {web: {ports: [{published: 8080, target: 80, x-overlayd: {interface: eth1}}]}}";
    let files = corpus("good").into_iter().map(|path| fs::read_to_string(path).expect("readable"));
    for text in files.chain([restricted_later.to_owned()]) {
        let mut stack = try_read(&text).expect("valid").stack;
        let stored = serde_json::to_string(&stack.startup.document).expect("JSON");
        let document = serde_json::from_str(&stored).expect("JSON");
        let again = compose::read_document(&document, &stack.project, stack.startup.dialect);
        let mut again = again.expect(&text);
        assert_eq!(again.startup.deploy, stack.startup.deploy, "{text}");
        assert_eq!(again.startup.lifecycle, stack.startup.lifecycle, "{text}");
        let services = stack.services.values_mut().chain(again.services.values_mut());
        services.flat_map(|service| &mut service.ports).for_each(|port| port.place = None);
        assert_eq!(again.to_request(), stack.to_request(), "{text}");
    }
}

/// Each file holds cases, each after a line `### TITLE`; the golden file shows them with their
/// messages.
#[test]
fn bad_files_say_what_is_wrong() {
    let mut cases = 0;
    for path in corpus("bad") {
        let name = path.file_stem().expect("a name").to_string_lossy().into_owned();
        let text = fs::read_to_string(&path).expect("readable");
        let mut shown = String::new();
        for case in text.split("\n### ").filter(|case| !case.trim().is_empty()) {
            let (title, body) = case.trim_start_matches("### ").split_once('\n').expect("a title");
            match try_read(body) {
                Ok(read) => panic!("{name}: {title}: good: {:?}", read.stack),
                Err(problems) => writeln!(shown, "### {title}\n{problems}\n")
                    .expect("writing to a string cannot fail"),
            }
            cases += 1;
        }
        insta::with_settings!({ snapshot_path => "../corpus/messages", prepend_module_to_snapshot => false, omit_expression => true }, {
            insta::assert_snapshot!(name, shown);
        });
    }
    assert!(cases >= 60, "{cases} cases");
}

#[test]
fn truncated_files_never_panic() {
    let all: Vec<String> = corpus("good")
        .into_iter()
        .chain(corpus("bad"))
        .map(|path| fs::read_to_string(path).expect("readable"))
        .collect();
    for text in &all {
        // A file truncated at any point causes no panic.
        for end in (0..text.len()).step_by(7).filter(|end| text.is_char_boundary(*end)) {
            let _ = try_read(&text[..end]);
        }
    }
}

/// No type of value causes a panic, at any position.
#[test]
fn values_of_any_type_never_panic() {
    let values =
        ["", "~", "[]", "{}", "[[a]]", "{a: {b: c}}", "-1", "true", "\"\"", "!reset x", "$$", "*x"];
    for path in corpus("good").into_iter().chain(corpus("bad")) {
        let text = fs::read_to_string(path).expect("readable");
        let lines: Vec<&str> = text.lines().collect();
        for (at, line) in lines.iter().enumerate() {
            let Some((key, _)) = line.split_once(": ").or_else(|| line.split_once(":")) else {
                continue;
            };
            let value = values[at % values.len()];
            let mut changed = lines.clone();
            let line = format!("{key}: {value}");
            changed[at] = &line;
            let _ = try_read(&changed.join("\n"));
        }
    }
}

#[test]
fn the_environment_wins_over_env_files_and_later_env_files_over_earlier() {
    let text = "#### a.env\nA=a\nB=a\nC=a\n#### b.env\nB=b\nC=b\n#### f\n\
                services: {web: {labels: {l: $A$B$C}}}\n";
    let mut request = files(text);
    request.environment.insert("C".into(), "environment".into());
    let stack = read(&request).expect("good").stack;
    assert_eq!(stack.services["web"].labels["l"], "abenvironment");
}

#[test]
fn services_of_a_profile_are_there_when_it_is_active() {
    let text = "services: {web: {}, debug: {profiles: [debug, all]}}";
    let services = |set: &dyn Fn(&mut Request)| {
        let mut request = files(text);
        set(&mut request);
        let stack = read(&request).expect("good").stack;
        stack.services.into_keys().collect::<Vec<_>>()
    };
    assert_eq!(services(&|_| ()), ["web"]);
    assert_eq!(services(&|r| r.profiles.push("all".into())), ["debug", "web"]);
    assert_eq!(services(&|r| r.profiles.push("*".into())), ["debug", "web"]);
    let by_environment = |r: &mut Request| {
        r.environment.insert("COMPOSE_PROFILES".into(), "x, debug".into());
    };
    assert_eq!(services(&by_environment), ["debug", "web"]);
}

#[test]
fn a_file_of_thousands_of_services_is_read_at_once() {
    let mut text = String::from("networks: {net: {}}\nservices:\n");
    for n in 1..=2_000 {
        let port = 20_000 + n;
        writeln!(text, "  s{n}: {{networks: [net], ports: ['{port}:80']}}")
            .expect("writing to a string cannot fail");
    }
    let before = thread_cpu_seconds();
    let read = try_read(&text).unwrap_or_else(|problems| panic!("{problems}"));
    assert_eq!(read.stack.services.len(), 2_000);
    // Comparing every name with every other would take about a minute.
    let used = thread_cpu_seconds() - before;
    assert!(used < 10, "{used} s of CPU time");
}

/// This thread's user CPU time, which excludes waiting for a processor: field 14 of
/// proc_pid_stat(5), in ticks of 10 ms.
fn thread_cpu_seconds() -> u64 {
    let stat = fs::read_to_string("/proc/thread-self/stat").expect("/proc is mounted");
    let (_, fields) = stat.rsplit_once(')').expect("a thread name");
    let ticks = fields.split_whitespace().nth(11).expect("utime");
    ticks.parse::<u64>().expect("a number") / 100
}
