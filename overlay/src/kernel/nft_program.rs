//! The `nft` program: scripts in, JSON out.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Seek as _, Write as _};
use std::process::Stdio;
use std::time::Duration;

use nft::{Elements, Family, Set, Shape, TABLE, Table, canonical, entry, is_plain, number};
use nix::sys::memfd::{MFdFlags, memfd_create};
use serde_json::Value;
use tokio::process::Command;
use tokio::runtime::Handle;
use tokio::time::timeout;

use super::error::NftError;
use super::netns::Netns;
use crate::state::NetnsKey;

/// A table as listed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Listed {
    /// Number of rules, by chain.
    pub(crate) chains: BTreeMap<String, usize>,
    /// Elements of sets and maps.
    pub(crate) elements: Elements,
    /// Packets, by named counter.
    pub(crate) counters: BTreeMap<String, u64>,
    /// It has sets that are not wanted, which were not read.
    pub(crate) has_others: bool,
}

impl Listed {
    /// As a table of that shape, if it is of that shape. Rules are counted, not read: ours are written whole, so this sees whatever is
    /// flushed, added or removed by hand. Of another shape nothing is told: names and elements may be anybody's.
    pub(crate) fn as_table(&self, wanted: Option<&Shape>) -> Table {
        let unknown = Table { shape: Shape::Unknown, elements: Elements::new() };
        let Some(Shape::Rules(rules)) = wanted.filter(|wanted| self.is(wanted)) else {
            return unknown;
        };
        let dynamic = |set: &str| rules.sets.get(set).is_some_and(Set::is_dynamic);
        let elements = self.elements.iter().filter(|(set, e)| !e.is_empty() && !dynamic(set));
        let elements: Elements = elements.map(|(set, e)| (set.clone(), e.clone())).collect();
        if !elements.values().flatten().all(|element| is_plain(element)) {
            return unknown;
        }
        Table { shape: Shape::Rules(rules.clone()), elements }
    }

    fn is(&self, wanted: &Shape) -> bool {
        let Shape::Rules(rules) = wanted else { return false };
        let mut chains: BTreeMap<String, usize> =
            rules.chains.iter().map(|(name, c)| (name.clone(), c.rules.len())).collect();
        chains.insert(rules.mark(), 0);
        !self.has_others && chains == self.chains && rules.sets.keys().eq(self.elements.keys())
    }
}

/// Runs a script, in one transaction.
pub(crate) async fn run(ns: &Netns, script: String) -> Result<(), NftError> {
    nft(ns, &["-f", "-"], &script).await.map(drop)
}

/// Our tables in a namespace. Where others have tables only ours are read: theirs may be large, or crash `nft`.
pub(crate) async fn list(ns: &Netns, key: &NetnsKey) -> Result<BTreeMap<Family, Listed>, NftError> {
    let arguments: &[&str] = match key {
        NetnsKey::Network(_) => &["-j", "list", "ruleset"],
        NetnsKey::Host | NetnsKey::Tunnels | NetnsKey::Sandbox(_) => {
            &["-j", "list", "table", "inet", TABLE]
        }
    };
    match nft(ns, arguments, "").await {
        Ok(json) => parse(&json).map_err(NftError::Answer),
        Err(NftError::Refused(why)) if why.contains("No such file or directory") => {
            Ok(BTreeMap::new())
        }
        Err(e) => Err(e),
    }
}

/// Runs `nft` in a namespace, and ends it when it takes too long. What it reads is there in whole before it starts: of a pipe whose
/// writer is killed it would take the first half for everything.
async fn nft(ns: &Netns, arguments: &'static [&str], input: &str) -> Result<String, NftError> {
    let script = file_of(input).map_err(NftError::Run)?;
    let runtime = Handle::current();
    let start = move || {
        let _guard = runtime.enter();
        let mut command = Command::new("nft");
        command.args(arguments).kill_on_drop(true);
        command.stdin(script).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()
    };
    let child = ns.spawn(start).await.map_err(NftError::Run)?.map_err(|e| match e.kind() {
        io::ErrorKind::NotFound => NftError::Missing,
        _ => NftError::Run(e),
    })?;
    let patience = PATIENCE + PER_BYTE * u32::try_from(input.len()).unwrap_or(u32::MAX);
    let output = timeout(patience, child.wait_with_output()).await;
    let output = output.map_err(|_| NftError::Late(patience))?.map_err(NftError::Run)?;
    if !output.status.success() {
        let said = String::from_utf8_lossy(&output.stderr);
        let lines: Vec<&str> = said.lines().map(str::trim).filter(|l| !l.is_empty()).collect();
        return Err(NftError::Refused(lines.join(" ")));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// A file in memory, to be read from its beginning.
fn file_of(text: &str) -> io::Result<File> {
    let mut file = File::from(memfd_create("nft", MFdFlags::MFD_CLOEXEC)?);
    file.write_all(text.as_bytes())?;
    file.rewind()?;
    Ok(file)
}

/// A small script takes 20 ms, one of 180,000 elements (6 MB) some 4 s.
const PATIENCE: Duration = Duration::from_secs(5);
const PER_BYTE: Duration = Duration::from_micros(10);

fn parse(json: &str) -> Result<BTreeMap<Family, Listed>, serde_json::Error> {
    let document: Value = serde_json::from_str(json)?;
    let mut tables: BTreeMap<Family, Listed> = BTreeMap::new();
    for entry in document["nftables"].as_array().into_iter().flatten() {
        let Some((kind, object)) = entry.as_object().and_then(|entry| entry.iter().next()) else {
            continue;
        };
        let text = |key: &str| object[key].as_str().unwrap_or_default().to_string();
        let name = if kind == "table" { text("name") } else { text("table") };
        let family =
            [Family::Inet, Family::Bridge].into_iter().find(|f| f.as_str() == text("family"));
        let Some(family) = family.filter(|_| name == TABLE) else { continue };
        let table = tables.entry(family).or_default();
        match kind.as_str() {
            "chain" => _ = table.chains.entry(text("name")).or_default(),
            "rule" => *table.chains.entry(text("chain")).or_default() += 1,
            "set" | "map" => {
                let elements = object["elem"].as_array().into_iter().flatten();
                let elements = elements.map(if kind == "set" { side } else { pair });
                table.elements.insert(text("name"), elements.collect());
            }
            "counter" => {
                let packets = object["packets"].as_u64().unwrap_or_default();
                table.counters.insert(text("name"), packets);
            }
            _ => {}
        }
    }
    Ok(tables)
}

/// An element of a map.
fn pair(value: &Value) -> String {
    match value.as_array().map(Vec::as_slice) {
        Some([key, value]) => entry(&side(key), &side(value)),
        _ => side(value),
    }
}

/// A key or a value.
fn side(value: &Value) -> String {
    // With a counter or a timeout, the key is one of several fields.
    let value = value.get("elem").map_or(value, |element| &element["val"]);
    match value["concat"].as_array() {
        Some(parts) => canonical(parts.iter().map(part)),
        None => canonical([part(value)]),
    }
}

fn part(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Number(n) => n.as_u64().map_or_else(|| n.to_string(), |n| number(n.into())),
        Value::Object(object) => match object.iter().next() {
            Some((kind, prefix)) if kind == "prefix" => {
                format!("{}/{}", part(&prefix["addr"]), part(&prefix["len"]))
            }
            Some((kind, range)) if kind == "range" => {
                format!("{}-{}", part(&range[0]), part(&range[1]))
            }
            Some((verdict, Value::Null)) => verdict.clone(),
            Some((verdict, target)) => format!("{verdict} {}", part(&target["target"])),
            None => String::new(),
        },
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::OpenOptionsExt as _;

    use super::*;
    use nft::Ruleset;

    #[tokio::test]
    async fn one_that_hangs_is_ended() {
        let dir = tempfile::Builder::new().prefix("ovt-").tempdir().expect("a directory");
        let fifo = dir.path().join("fifo");
        nix::unistd::mkfifo(&fifo, nix::sys::stat::Mode::S_IRWXU).expect("a FIFO");
        let ns = Netns::current().expect("a namespace");
        let ran = run(&ns, format!("include \"{}\"\n", fifo.display())).await;
        if let Err(NftError::Missing | NftError::Run(_)) = ran {
            eprintln!("skipped: needs root and nft");
            return;
        }
        assert!(matches!(ran, Err(NftError::Late(_))), "{ran:?}");
        let is_read = || {
            let flags = nix::libc::O_NONBLOCK;
            std::fs::OpenOptions::new().write(true).custom_flags(flags).open(&fifo).is_ok()
        };
        let deadline = std::time::Instant::now() + Duration::from_secs(5);
        while is_read() {
            assert!(std::time::Instant::now() < deadline, "it still reads");
            tokio::task::yield_now().await;
        }
    }

    #[test]
    fn a_table_with_anything_of_others_is_written_anew_and_nothing_of_it_is_told() {
        let mut rules = Ruleset::default();
        rules.sets.insert("legs".into(), Set::of("type ifname"));
        let shape = Shape::Rules(rules.clone());
        let seen = |sets: &[(&str, &str)]| {
            let elements = sets.iter().map(|(set, e)| ((*set).into(), [(*e).into()].into()));
            let chains = [(rules.mark(), 0)].into();
            Listed { chains, elements: elements.collect(), ..Listed::default() }
        };
        assert_eq!(seen(&[("legs", "eth0")]).as_table(Some(&shape)).shape, shape);
        for odd in
            [&[("legs", "eth0"), ("x\ninclude \"/x\"", "a")][..], &[("legs", "};include\"x\"")]]
        {
            let table = seen(odd).as_table(Some(&shape));
            assert_eq!(table, Table { shape: Shape::Unknown, elements: Elements::new() });
        }
    }

    #[test]
    fn elements_are_read_as_they_are_written() {
        let json = r#"{"nftables": [
            {"table": {"family": "inet", "name": "overlayd"}},
            {"set": {"family": "inet", "table": "overlayd", "name": "a", "elem": [
                {"concat": ["192.0.2.1", 2482491097098]}, {"concat": ["p1", "0x00fd"]}, "::FFFF:0"
            ]}},
            {"set": {"family": "inet", "table": "overlayd", "name": "i", "elem": [
                {"concat": ["ov1", {"prefix": {"addr": "10.0.1.0", "len": 24}}]},
                {"elem": {"val": "10.0.0.1", "counter": {"packets": 0, "bytes": 0}}}]}},
            {"map": {"family": "inet", "table": "overlayd", "name": "v", "map": "verdict", "elem": [
                ["10.0.1.9", {"drop": null}], ["10.0.1.100", {"goto": {"target": "by_flow"}}]]}},
            {"map": {"family": "inet", "table": "overlayd", "name": "m", "elem": [
                [{"concat": ["tcp", 8080]}, {"concat": ["169.254.1.2", 20080]}], [65537, 1]]}},
            {"chain": {"family": "inet", "table": "overlayd", "name": "c"}},
            {"rule": {"family": "inet", "table": "overlayd", "chain": "c"}},
            {"rule": {"family": "inet", "table": "theirs", "chain": "c"}},
            {"counter": {"family": "inet", "table": "overlayd", "name": "n", "packets": 7}}]}"#;
        let listed = parse(json).expect("JSON").remove(&Family::Inet).expect("our table");
        let are = |set: &str, elements: &[&str]| {
            assert_eq!(listed.elements[set].iter().collect::<Vec<_>>(), elements);
        };
        are("a", &["192.0.2.1 . 0x2420000000a", "::ffff:0", "p1 . 253"]);
        are("i", &["10.0.0.1", "ov1 . 10.0.1.0/24"]);
        are("v", &["10.0.1.100 : goto by_flow", "10.0.1.9 : drop"]);
        are("m", &["0x10001 : 1", "tcp . 8080 : 169.254.1.2 . 20080"]);
        assert_eq!((listed.chains["c"], listed.counters["n"]), (1, 7));
    }
}
