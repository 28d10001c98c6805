//! Checks the env files of services before Compose loads them, and finds the values that Compose
//! and `docker stack deploy` read differently.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use api::error::Failure;
use api::text::abridged;
use compose::{EnvFile, Environment, MAX_FILE_BYTES, Source};
use serde_json::Value;

use crate::files::read_limited;
use crate::view::{self, Config};

/// The limit of all env files. Compose copies a file into each service that names it, so a file
/// counts once for each.
const MAX_TOTAL_BYTES: usize = 32 << 20;
/// The most variables that one notice names.
const MAX_NAMES: usize = 100;

/// The env files of a project's active services.
pub(crate) struct EnvFiles<'a> {
    services: &'a BTreeMap<String, Environment>,
    texts: BTreeMap<&'a PathBuf, String>,
}

impl<'a> EnvFiles<'a> {
    /// Reads the files below `directory`. Refuses those that would block Compose or fill the memory.
    pub(crate) fn read(
        services: &'a BTreeMap<String, Environment>,
        directory: &Path,
        variables: &BTreeMap<String, String>,
    ) -> Result<Self, Failure> {
        let mut texts = BTreeMap::new();
        let mut total_bytes = 0;
        for (key, environment) in services {
            let mut expanded = Vec::new();
            for EnvFile { path, is_raw } in &environment.files {
                let name = path.display().to_string();
                let refuse =
                    || Failure::new(format!("cannot use env file {name} of service {key}"));
                if !texts.contains_key(path) {
                    let text = read_text(&directory.join(path));
                    texts.insert(path, text.map_err(|error| refuse().because(&error).hint(HINT))?);
                }
                total_bytes += texts[path].len();
                if total_bytes > MAX_TOTAL_BYTES {
                    let limit = MAX_TOTAL_BYTES >> 20;
                    let why = format!("the env files of all services exceed {limit} MiB");
                    return Err(refuse().because_of(why).hint(HINT));
                }
                if !is_raw {
                    expanded.push(Source { name, text: texts[path].clone() });
                }
            }
            compose::check_env_files(&expanded, variables).map_err(|problems| {
                Failure::new(format!("cannot use the env files of service {key}"))
                    .because(&problems)
                    .hint(HINT)
            })?;
        }
        Ok(Self { services, texts })
    }

    /// Names the variables whose value in Compose's `config` is not the text after the `=`. The
    /// notices contain no part of a value.
    pub(crate) fn notices(&self, config: &Value) -> Vec<String> {
        let config: Config<'_> = view::read(config);
        let mut changed: BTreeMap<&Path, Vec<&str>> = BTreeMap::new();
        for (key, environment) in self.services {
            let mut literal = BTreeMap::new();
            for file in &environment.files {
                let pairs = literal_pairs(&self.texts[&file.path]);
                literal.extend(pairs.map(|(name, value)| (name, (value, file))));
            }
            for (name, (value, file)) in literal {
                let service = config.services.get(key.as_str());
                let actual = service.and_then(|service| service.environment.get(name)?.as_ref());
                let is_changed = actual.is_some_and(|actual| actual.0 != value);
                if is_changed && !file.is_raw && !environment.stated.contains(name) {
                    changed.entry(&file.path).or_default().push(name);
                }
            }
        }
        let notices = changed.into_iter().map(|(path, mut names)| {
            names.sort_unstable();
            names.dedup();
            format!(
                "{}: Compose expands `$` or removes quotes, comments or spaces in {}, while `docker \
                 stack deploy` keeps them; to keep them, set `format: raw` (Compose 2.30 or later) \
                 or move the variables to `environment`",
                path.display(),
                abridged(&names, MAX_NAMES, ", ")
            )
        });
        notices.collect()
    }
}

const HINT: &str = "name a regular file with `NAME=value` lines, and pass large data as a config";

/// Returns no text for a path that Compose reports itself, or skips as `required: false` says.
fn read_text(path: &Path) -> io::Result<String> {
    let Ok(metadata) = fs::metadata(path) else { return Ok(String::new()) };
    if metadata.is_dir() || fs::canonicalize(path).is_ok_and(|path| path == Path::new("/dev/null"))
    {
        return Ok(String::new());
    }
    if !metadata.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    let bytes = read_limited(path, MAX_FILE_BYTES as u64)?.ok_or_else(|| {
        io::Error::other(format!("it is larger than the limit of {} MiB", MAX_FILE_BYTES >> 20))
    })?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// The names and values as `docker stack deploy` reads them: each line is split at its first `=`.
fn literal_pairs(text: &str) -> impl Iterator<Item = (&str, &str)> {
    let lines = text.trim_start_matches('\u{feff}').split('\n');
    let lines = lines.map(|line| line.strip_suffix('\r').unwrap_or(line).trim_start());
    lines.filter(|line| !line.starts_with('#')).filter_map(|line| line.split_once('='))
}

#[cfg(test)]
mod tests {
    use std::error::Error;

    use serde_json::json;

    use super::*;

    fn services(count: usize, paths: &[&str]) -> BTreeMap<String, Environment> {
        let file = |path: &&str| EnvFile { path: path.into(), is_raw: false };
        let (files, stated) = (paths.iter().map(file).collect(), ["STATED".into()].into());
        let environment = Environment { files, stated };
        (0..count).map(|number| (format!("web{number}"), environment.clone())).collect()
    }

    #[test]
    fn changed_values_are_named_but_not_quoted() -> Result<(), Box<dyn Error>> {
        let directory = tempfile::tempdir()?;
        let text = "\u{feff}CUT=pa$word\r\nPLAIN=1\r\n  QUOTED=\"q\"\nSTATED='s'\nLATER='x'\n\
                    KEY='one\nsecret=='\n# PLAIN=2\n";
        fs::write(directory.path().join("a.env"), text)?;
        fs::write(directory.path().join("b.env"), "LATER=y")?;
        let services = services(1, &["a.env", "b.env", "missing.env", "/dev/null"]);
        let environment = json!({
            "CUT": "pa", "PLAIN": "1", "QUOTED": "q", "STATED": "other", "LATER": "y",
            "KEY": "one\nsecret==",
        });
        let files = EnvFiles::read(&services, directory.path(), &BTreeMap::new())?;
        let notices = files.notices(&json!({"services": {"web0": {"environment": environment}}}));
        let [notice] = &notices[..] else { panic!("{notices:?}") };
        assert!(notice.starts_with("a.env: ") && notice.contains(" in CUT, KEY, QUOTED, while"));
        assert!(!notice.contains("word") && !notice.contains("secret"), "{notice}");
        Ok(())
    }

    #[test]
    fn files_past_a_limit_are_refused() -> Result<(), Box<dyn Error>> {
        let directory = tempfile::tempdir()?;
        fs::File::create(directory.path().join("large"))?.set_len(300 << 20)?;
        fs::write(directory.path().join("shared"), format!("#{}", "x".repeat(1 << 20)))?;
        fs::write(directory.path().join("doubling"), format!("A=x\n{}", "A=$A$A\n".repeat(40)))?;
        for (count, path, reason) in [
            (1, "large", "larger than the limit of 16 MiB"),
            (1, "/dev/zero", "not a regular file"),
            (32, "shared", "of all services exceed 32 MiB"),
            (1, "doubling", "the limit is 1 MiB"),
        ] {
            let services = services(count, &[path]);
            let refused = EnvFiles::read(&services, directory.path(), &BTreeMap::new()).err();
            let causes = refused.ok_or(path)?.causes.concat();
            assert!(causes.contains(reason), "{causes}");
        }
        Ok(())
    }
}
