//! Checks `docs/reference/configuration.md` against the code. Keys come from the table of settings,
//! flags from clap, and variables from the loader.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fs;
use std::sync::LazyLock;

use clap::builder::Resettable;
use clap::{Args as _, Command, FromArgMatches as _};

use super::{file, none, read};
use crate::settings::SETTINGS;
use crate::{Config, Flags};

static PAGE: LazyLock<String> = LazyLock::new(|| {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/configuration.md");
    fs::read_to_string(path).expect(path)
});

/// A row of the settings table.
struct Row {
    key: &'static str,
    flag: Option<&'static str>,
    variable: &'static str,
    /// `None` if the default is described in words.
    default: Option<&'static str>,
}

fn rows() -> impl Iterator<Item = Row> {
    let code = |cell: &'static str| cell.trim().strip_prefix('`')?.strip_suffix('`');
    PAGE.lines().filter(|line| line.starts_with("| `")).map(move |line| {
        let cells: Vec<_> = line.split('|').map(code).collect();
        Row {
            key: cells[1].expect(line),
            flag: cells[2],
            variable: cells[3].expect(line),
            default: cells[4],
        }
    })
}

/// Reads a file that sets one dotted key.
fn read_key(key: &str, value: &str) -> Result<Config, String> {
    read(&key.rsplit('.').fold(value.to_owned(), |inner, key| format!("{{{key}: {inner}}}")))
}

fn command() -> Command {
    Flags::augment_args(Command::new("agent")).mut_args(|arg| arg.requires(Resettable::Reset))
}

/// Loads the configuration with an empty file, whatever the host has installed.
fn load(flags: Flags, variable: impl Fn(&str) -> Option<String>) -> Config {
    let (_dir, path) = file("");
    let config = Config::load_with(Flags { config: Some(path), ..flags }, variable);
    Config { config: None, ..config.expect("valid settings") }
}

#[test]
fn page_lists_every_key_and_no_other() {
    let mut documented: Vec<_> = rows().map(|row| row.key).collect();
    let mut keys: Vec<_> = SETTINGS.iter().map(|setting| setting.key).collect();
    documented.sort_unstable();
    keys.sort_unstable();
    assert_eq!(documented, keys);
}

#[test]
fn page_lists_every_flag_and_no_other() {
    let command = command();
    let flags = command.get_arguments().filter_map(|arg| Some(format!("--{}", arg.get_long()?)));
    // `--config` has no key, so it is described above the table.
    assert!(PAGE.contains("`--config`"));
    let documented = rows().filter_map(|row| row.flag).chain(["--config"]).map(str::to_owned);
    assert_eq!(documented.collect::<BTreeSet<_>>(), flags.collect());
}

#[test]
fn page_lists_every_variable_and_no_other() {
    // `OVERLAYD_SOCKET` is read by the CLI, not by the agent.
    let variables = RefCell::new(BTreeSet::from(["OVERLAYD_SOCKET".to_owned()]));
    load(Flags::default(), |name| {
        variables.borrow_mut().insert(name.to_owned());
        None
    });
    let documented =
        PAGE.split('`').filter(|code| code.starts_with("OVERLAYD_") && !code.ends_with('*'));
    assert_eq!(documented.map(str::to_owned).collect::<BTreeSet<_>>(), variables.into_inner());
}

#[test]
fn flag_and_variable_of_each_row_set_its_key() {
    let key = "hmac-sha256:ns2:MDEyMzQ1Njc4OWFiY2RlZg==";
    let samples = ["192.0.2.9:9", "9", "true", "false", "json", "leave", "kernel", key];
    for row in rows() {
        let sample = samples.into_iter().find_map(|value| {
            let config =
                read_key(row.key, value).or_else(|_| read_key(row.key, &format!("['{value}']")));
            Some((value, config.ok().filter(|config| *config != Config::default())?))
        });
        let (value, expected) =
            sample.unwrap_or_else(|| panic!("add a sample value for {}", row.key));
        let variable = |name: &str| (name == row.variable).then(|| value.to_owned());
        assert_eq!(load(Flags::default(), variable), expected, "{}", row.variable);
        if let Some(flag) = row.flag {
            let matches = command().try_get_matches_from(["agent", &format!("{flag}={value}")]);
            let flags = Flags::from_arg_matches(&matches.expect(flag)).expect(flag);
            assert_eq!(load(flags, none), expected, "{flag}");
        }
    }
}

#[test]
fn documented_defaults_are_the_defaults() {
    // The defaults of these two settings are applied by `docker_plugin`.
    let effective = |mut config: Config| {
        let plugin = config.docker_plugin();
        (config.docker.enabled, config.docker.plugin_socket) = (None, None);
        (config, plugin)
    };
    let (command, debug) = (command(), format!("{:#?}", Config::default()));
    for Row { key, flag, default, .. } in rows() {
        let Some(default) = default else {
            let (depth, field) = (key.split('.').count(), key.rsplit('.').next().expect(key));
            let is =
                |value| debug.contains(&format!("\n{}{field}: {value},", "    ".repeat(depth)));
            assert!(
                is("None") || is("[]"),
                "{key} has a default value that the page does not give"
            );
            continue;
        };
        assert_eq!(
            effective(read_key(key, default).expect(key)),
            effective(Config::default()),
            "{key}"
        );
        if let Some(long) = flag.and_then(|flag| flag.strip_prefix("--")) {
            let arg = command.get_arguments().find(|arg| arg.get_long() == Some(long));
            let help = arg.and_then(|arg| arg.get_help()).expect(long).to_string();
            assert!(help.ends_with(&format!("[default: {default}]")), "--{long}: {help}");
        }
    }
}
