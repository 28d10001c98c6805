//! Collects the names that each replica of the stack `shop` sees, whichever tool has deployed it.
//!
//! Addresses and generated names differ between deployments, so symbols replace them. For the
//! replica of `db` on host 1, those are `address(db@h1)`, `task(db@h1)`, `id(db@h1)` and
//! `hostname(db@h1)`. A service has `vip(db)`.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, bail, ensure};
use integration::Engine;

const NETWORK: &str = "shop_default";

/// What to ask Docker about a container.
const FORMAT: &str = r#"{{slice .Id 0 12}} {{.Config.Hostname}}
{{- range .NetworkSettings.Networks}} {{.IPAddress}}{{end}}
{{- range $key, $value := .Config.Labels}}
{{- if eq $key "com.docker.swarm.service.name" "com.docker.swarm.task.name"}} {{$value}}{{end}}
{{- end}}"#;

/// One thing that a program finds out.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Question {
    /// The replica that asks, such as `db@h1`.
    pub(super) replica: String,
    /// The C library of a lookup, or the program that prints the answer.
    pub(super) program: &'static str,
    /// The name or address to look up, or the file to print.
    pub(super) subject: String,
}

/// The addresses, the names or the lines that answer each question.
pub(super) type Answers = BTreeMap<Question, BTreeSet<String>>;

/// What all replicas see.
#[derive(Default)]
pub(super) struct Survey {
    /// The host names, and the lookups that DNS answers.
    pub(super) names: Answers,
    /// `/etc/hosts`, and the lookups that it answers.
    pub(super) hosts_files: Answers,
}

struct Replica<'a> {
    engine: &'a Engine<'a>,
    service: String,
    id: String,
    hostname: String,
    address: String,
    task: String,
}

/// The symbol of each address and generated name.
#[derive(Default)]
struct Symbols(BTreeMap<String, String>);

impl Survey {
    /// Has `count` replicas look up the `stated` names, and all names and addresses of each other.
    /// Fails until every replica resolves every task.
    pub(super) fn take(engines: &[Engine<'_>], count: usize, stated: &[&str]) -> Result<Self> {
        let replicas = replicas(engines)?;
        ensure!(replicas.len() == count, "{} of {count} replicas run", replicas.len());
        let symbols = Symbols::new(&replicas)?;
        let mut subjects: BTreeSet<_> = symbols.0.keys().cloned().collect();
        subjects.extend(replicas.iter().map(|replica| replica.hostname.clone()));
        subjects.extend(stated.iter().map(ToString::to_string));
        for Replica { service, .. } in &replicas {
            for name in [service.clone(), format!("shop_{service}")] {
                subjects.extend([format!("tasks.{name}"), format!("{name}.{NETWORK}"), name]);
            }
        }
        let subjects = Vec::from_iter(subjects.iter().map(String::as_str));
        let mut survey = Self::default();
        for replica in &replicas {
            survey.add(replica, &subjects, &symbols)?;
        }
        Ok(survey)
    }

    fn add(&mut self, replica: &Replica<'_>, subjects: &[&str], symbols: &Symbols) -> Result<()> {
        let question = |program, subject: &str| Question {
            replica: replica.to_string(),
            program,
            subject: symbols.replace(subject),
        };
        let lines = |text: String| text.lines().map(|line| symbols.replace(line)).collect();
        let hostname = replica.exec(&["busybox", "hostname"])?;
        self.names.insert(question("hostname", ""), lines(hostname));
        let file = replica.exec(&["busybox", "cat", "/etc/hosts"])?;
        self.hosts_files.insert(question("cat", "/etc/hosts"), lines(file));

        for library in ["glibc", "musl"] {
            for line in replica.exec(&[&[library], subjects].concat())?.lines() {
                let (subject, found) = line.split_once(' ').unwrap_or((line, ""));
                let question = question(library, subject);
                let is_missing = question.subject.starts_with("task(") && found.is_empty();
                ensure!(!is_missing, "no answer to {question:?}");
                let is_in_file = replica.is_in_hosts_file(subject);
                let answers = if is_in_file { &mut self.hosts_files } else { &mut self.names };
                let found = found.split_whitespace().map(|word| symbols.replace(word));
                answers.insert(question, found.collect());
            }
        }
        Ok(())
    }
}

fn replicas<'a>(engines: &'a [Engine<'a>]) -> Result<Vec<Replica<'a>>> {
    let mut replicas = Vec::new();
    for engine in engines {
        let ids = engine.docker(&["ps", "-qf", "label=com.docker.stack.namespace=shop"])?;
        let inspect = ["inspect", "--format", FORMAT].into_iter().chain(ids.lines());
        for line in engine.docker(&Vec::from_iter(inspect))?.lines() {
            let [id, hostname, address, service, task] = Vec::from_iter(line.split(' '))[..] else {
                bail!("Docker describes a container as {line:?}");
            };
            replicas.push(Replica {
                engine,
                service: service.trim_start_matches("shop_").into(),
                id: id.into(),
                hostname: hostname.into(),
                address: address.into(),
                task: task.into(),
            });
        }
    }
    Ok(replicas)
}

impl Replica<'_> {
    /// Docker lists a container's address with its host name, and with that name's first label.
    fn is_in_hosts_file(&self, subject: &str) -> bool {
        subject == self.address
            || subject == self.hostname
            || self.hostname.split('.').next() == Some(subject)
    }

    fn exec(&self, command: &[&str]) -> Result<String> {
        self.engine.docker(&[&["exec", &self.id], command].concat())
    }
}

impl std::fmt::Display for Replica<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}@{}", self.service, self.engine.host.name())
    }
}

impl Symbols {
    fn new(replicas: &[Replica<'_>]) -> Result<Self> {
        let mut symbols = Self::default();
        for replica in replicas {
            symbols.0.insert(replica.address.clone(), format!("address({replica})"));
            symbols.add_name(&replica.task, &format!("task({replica})"));
            symbols.add_name(&replica.id, &format!("id({replica})"));
            // Each tool places the slots by its own rules.
            if replica.hostname.ends_with(|last: char| last.is_ascii_digit()) {
                symbols.add_name(&replica.hostname, &format!("hostname({replica})"));
            }
        }
        for service in BTreeSet::from_iter(replicas.iter().map(|replica| &replica.service)) {
            let client = replicas.iter().find(|other| other.service != *service);
            let client = client.context("the stack has only one service")?;
            let line = client.exec(&["glibc", &format!("shop_{service}")])?;
            let address = line.split(' ').nth(1).with_context(|| format!("no answer: {line}"))?;
            symbols.0.entry(address.into()).or_insert(format!("vip({service})"));
        }
        Ok(symbols)
    }

    /// Adds a name, with and without its network. A name keeps its first symbol.
    fn add_name(&mut self, name: &str, symbol: &str) {
        self.0.entry(name.into()).or_insert(symbol.into());
        self.0.entry(format!("{name}.{NETWORK}")).or_insert(format!("{symbol}.{NETWORK}"));
    }

    fn replace(&self, text: &str) -> String {
        let words = text.split_whitespace().map(|word| self.0.get(word).map_or(word, |own| own));
        Vec::from_iter(words).join(" ")
    }
}
