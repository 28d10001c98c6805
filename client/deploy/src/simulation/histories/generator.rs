//! Turns a seed into a history. The result does not depend on what the commands do.

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::event::Event;
use super::stack::{ADDRESSES, DATABASES, JOBS, SERVERS, Setting, Stack};
use super::tools;

/// The number of operations in a history. A command and its fault count as one.
const OPERATIONS: usize = 30;
const NEW_HOSTS: [&str; 3] = ["h6", "h5", "h4"];
/// Parts of the names of the steps at which faults strike.
const STEPS: [&str; 10] = [
    ": Start ",
    ": Start ",
    ": Stop ",
    ": Create ",
    ": Remove ",
    ": WriteRelease ",
    "agent: apply",
    "agent: drain",
    "agent: record web",
    "agent: record the project",
];
const MOVE_STEPS: [&str; 6] = [
    ": ReceiveVolumes ",
    ": Stop ",
    "agent: commit a move",
    "agent: record db",
    ": Start ",
    ": Remove ",
];

struct Generator {
    random: StdRng,
    events: Vec<Event>,
    /// The working files so far, oldest first.
    files: Vec<Vec<Setting>>,
    last_version: u32,
    /// Whether the history has the second project.
    has_tools: bool,
    members: Vec<&'static str>,
    new_hosts: Vec<&'static str>,
    /// The events that undo the failures and drains so far.
    repairs: Vec<Event>,
}

pub(super) fn generate(seed: u64) -> Vec<Event> {
    let mut random = StdRng::seed_from_u64(seed);
    let mut generator = Generator {
        has_tools: random.random_bool(0.4),
        random,
        events: Vec::new(),
        files: Vec::new(),
        last_version: 0,
        members: vec!["h1", "h2", "h3"],
        new_hosts: NEW_HOSTS.to_vec(),
        repairs: Vec::new(),
    };
    let first = generator.first_file();
    if Stack::new(&first).needs_secret() {
        generator.events.push(Event::SetSecret(0));
    }
    if generator.has_tools {
        generator.events.push(Event::DeployTools);
    }
    generator.files.push(first.clone());
    generator.add_command(Event::Deploy(first));
    for _ in 1..OPERATIONS {
        if let Some(command) = generator.reaction() {
            generator.add_command(command);
        } else if generator.random.random_bool(0.5) {
            let command = generator.command();
            generator.add_command(command);
        } else {
            let incident = generator.incident();
            generator.events.push(incident);
        }
    }
    generator.events
}

impl Generator {
    fn add_command(&mut self, command: Event) {
        let is_move = matches!(command, Event::MoveData(..));
        let step = self.pick(if is_move { &MOVE_STEPS[..] } else { &STEPS });
        let earlier = self.pick(&[0, 0, 0, 0, 1, 1, 2, 3]);
        let server = self.server();
        match self.random.random_range(0..100) {
            0..25 => self.events.push(Event::KillAt(step, earlier)),
            25..30 => self.events.push(Event::ErrorAt(step, earlier)),
            30..32 => self.events.push(Event::ErrorAt(": ReadConfig ", 0)),
            32..36 => self.events.push(Event::Unhealthy(server)),
            _ => {}
        }
        self.events.push(command);
    }

    /// What an operator or a pipeline often does next: it rolls back or repeats a failed command,
    /// deploys the last file again after a rollback, and starts a stopped service again.
    fn reaction(&mut self) -> Option<Event> {
        let chance = self.random.random_range(0..100);
        match (&self.events[..], chance) {
            ([.., Event::KillAt(..) | Event::ErrorAt(..), _], 0..35) => Some(Event::Rollback),
            ([.., Event::KillAt(..) | Event::ErrorAt(..), failed], 35..45) => Some(failed.clone()),
            ([_, .., Event::Deploy(_)], 80..) => Some(Event::Rollback),
            ([.., Event::Scale(key, 0)], 60..) => Some(Event::Scale(key, 1)),
            ([.., Event::Rollback | Event::SetSecret(_)], 70..) | ([.., Event::Remove], _) => {
                self.files.last().cloned().map(Event::Deploy)
            }
            _ => None,
        }
    }

    fn command(&mut self) -> Event {
        match self.random.random_range(0..140) {
            0..45 => Event::Deploy(self.next_file()),
            45..53 => Event::Rollback,
            53..58 => Event::RollbackBy(self.pick(&[0, 1, 2])),
            58..83 => Event::Scale(self.server(), self.pick(&[0, 1, 1, 1, 2, 2, 2, 3])),
            83..92 => Event::Rebalance,
            92..94 => Event::Remove,
            100..103 => Event::RunOneOff(self.server()),
            103..117 => {
                Event::MoveData(self.pick(&["db", "db", "queue", "uploads"]), self.member())
            }
            117..125 => {
                self.last_version += 1;
                Event::SetSecret(self.last_version)
            }
            125..128 => Event::RemoveSecret,
            128.. if self.has_tools => Event::RunOneOff(self.pick(&tools::SERVICES)),
            128.. => Event::RunOneOff(self.server()),
            _ => {
                let node = self.member();
                self.repairs.push(Event::Undrain(node));
                Event::Vacate(node)
            }
        }
    }

    fn incident(&mut self) -> Event {
        if !self.repairs.is_empty() && self.random.random_bool(0.5) {
            return self.repairs.remove(0);
        }
        let node = self.member();
        match self.random.random_range(0..100) {
            0..30 => {
                self.repairs.push(Event::HostReturns(node));
                Event::HostFails(node)
            }
            30..35 => {
                self.repairs.push(Event::Undrain(node));
                Event::Drain(node)
            }
            35..43 if self.members.len() > 2 => {
                self.members.retain(|member| *member != node);
                Event::HostRemoved(node)
            }
            35..50 if !self.new_hosts.is_empty() => {
                let new = self.new_hosts.pop().expect("a new host");
                self.members.push(new);
                if self.random.random_bool(0.5) {
                    Event::AddManager(new)
                } else {
                    Event::HostJoins(new)
                }
            }
            50..60 => Event::UseManager(node),
            60..80 => Event::Crash(self.server()),
            _ => Event::Prune,
        }
    }

    fn first_file(&mut self) -> Vec<Setting> {
        let candidates = [
            (Setting::Swarm, 0.5),
            (Setting::Standbys, 0.5),
            (Setting::Replicas("web", 2), 0.5),
            (Setting::Service("db", 0), 0.6),
            (Setting::Service("queue", 0), 0.3),
            (Setting::Service("uploads", 0), 0.3),
            (self.secret(), 0.6),
            (Setting::Service(self.pick(&JOBS), 0), 0.7),
            (self.restriction(), 0.5),
            (self.restriction(), 0.5),
        ];
        let mut file = Vec::new();
        for (setting, probability) in candidates {
            if self.random.random_bool(probability) {
                toggle(&mut file, setting);
            }
        }
        file
    }

    /// A recent file again, or an edit of the last one, which may be broken.
    fn next_file(&mut self) -> Vec<Setting> {
        let last = self.files.len() - 1;
        if self.random.random_bool(0.3) {
            let age = self.pick(&[0, 0, 1, 2]);
            return self.files[last.saturating_sub(age)].clone();
        }
        let mut file = self.files[last].clone();
        for _ in 0..self.random.random_range(1..=3) {
            self.edit(&mut file);
        }
        if self.random.random_bool(0.3) {
            let keys = Vec::from_iter(Stack::new(&file).services.into_keys());
            file.push(Setting::Broken(self.pick(&keys)));
        } else {
            self.files.push(file.clone());
        }
        file
    }

    fn edit(&mut self, file: &mut Vec<Setting>) {
        let keys = Vec::from_iter(Stack::new(file).services.into_keys());
        self.last_version += 1;
        let setting = match self.random.random_range(0..100) {
            0..40 => Setting::Service(self.pick(&keys), self.last_version),
            40..44 => Setting::Service(self.pick(&DATABASES), 0),
            44..48 => Setting::Service(self.pick(&JOBS), 0),
            48..55 => {
                let removed = self.pick(&keys);
                file.retain(|old| !matches!(old, Setting::Service(key, _) if *key == removed));
                return;
            }
            55..65 => Setting::Replicas(self.server(), self.pick(&[2, 2, 3])),
            65..70 => Setting::Standbys,
            70..73 => Setting::Swarm,
            73..78 => self.secret(),
            _ => self.restriction(),
        };
        toggle(file, setting);
    }

    fn secret(&mut self) -> Setting {
        Setting::Secret(self.pick(&["web", "db"]))
    }

    fn restriction(&mut self) -> Setting {
        let address = self.pick(&ADDRESSES);
        match self.random.random_range(0..5) {
            0 => Setting::Isolated,
            1 => Setting::NetworkAllowTo(address),
            2 => Setting::AllowTo(self.pick(&["web", "db"]), address),
            3 => Setting::AllowFromWeb("db"),
            _ => Setting::Sources(address),
        }
    }

    /// A server of the last working file.
    fn server(&mut self) -> &'static str {
        let stack = Stack::new(self.files.last().expect("the first file"));
        let keys = stack.services.into_keys().filter(|key| SERVERS.contains(key));
        self.pick(&Vec::from_iter(keys))
    }

    fn member(&mut self) -> &'static str {
        self.pick(&self.members.clone())
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.random.random_range(0..choices.len())]
    }
}

/// Removes `setting` if the file has it. Otherwise it replaces any other value of its key.
fn toggle(file: &mut Vec<Setting>, setting: Setting) {
    use Setting::*;
    let is_new = !file.contains(&setting);
    file.retain(|old| match (*old, setting) {
        (Service(old_key, _), Service(key, _))
        | (Replicas(old_key, _), Replicas(key, _))
        | (AllowTo(old_key, _), AllowTo(key, _)) => old_key != key,
        (NetworkAllowTo(_), NetworkAllowTo(_)) | (Sources(_), Sources(_)) => false,
        _ => *old != setting,
    });
    if is_new {
        file.push(setting);
    }
}
