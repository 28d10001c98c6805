//! Generates a valid Compose project from a seed. It uses only forms that Compose 2.26 and 5.5 read
//! alike.

use std::fmt;

use crate::dice::Dice;

/// A network that must exist in the cluster.
pub(super) const EXTERNAL_NETWORK: &str = "shared";

/// The files of a project, and how to read them.
pub(super) struct Project {
    pub(super) directory: &'static str,
    pub(super) files: Vec<(&'static str, String)>,
    /// Arguments that Compose and `overlayd apply` have in common.
    pub(super) arguments: Vec<&'static str>,
    pub(super) environment: Vec<(String, String)>,
}

impl fmt::Display for Project {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, text) in &self.files {
            writeln!(f, "--- {}/{name}\n{text}", self.directory)?;
        }
        write!(f, "arguments: {:?}\nenvironment: {:?}", self.arguments, self.environment)
    }
}

pub(super) fn project(seed: u64) -> Project {
    let mut g = Generator {
        dice: Dice(seed),
        serial: 0,
        dotenv: DOTENV.to_owned(),
        environment: Vec::new(),
        networks: &["default", "front", "Back_End", "named", "outside"],
    };
    let mut main = g.pick(&["", "", "name: shop\n", "name: ${UNSET:-my_shop-2}\n"]).to_owned();
    main += &format!("x-first: &first\n{}", indent(2, &g.fields(Scope::Shared)));
    main += &format!("x-second: &second\n{}", indent(2, &g.fields(Scope::Shared)));
    main += &format!("services:\n{}", service("base", &with_image(g.fields(Scope::Shared))));
    let (mut common, mut overrides) = ("services:\n".to_owned(), "services:\n".to_owned());
    common += &service("root", &with_image(g.fields(Scope::Shared)));
    main += &service("hosted", &with_image(vec!["network_mode: host".into()]));
    for _ in 0..SERVICES {
        let name = g.name(&["web", "Api", "db_", "cache-", "app.v"]);
        let mut fields = with_image(g.fields(Scope::Own));
        match g.dice.roll(9) {
            0 => fields.insert(0, "<<: *first".into()),
            1 => fields.push("<<: [*second, *first]".into()),
            2 => fields.push(g.pick(&["extends: base", "extends: {service: base}"]).into()),
            3 | 4 => {
                let mut parent = g.fields(Scope::Own);
                parent.push(g.pick(&["image: busybox", "extends: {service: root}"]).into());
                common += &service(&format!("{name}-parent"), &parent);
                fields.push(format!("extends: {{file: lib/common.yaml, service: {name}-parent}}"));
            }
            _ => {}
        }
        if g.one_in(5) {
            fields.push(format!("profiles: {}", g.pick(&["[debug]", "[tools]", "[debug, tools]"])));
        }
        main += &service(&name, &fields);
        if g.one_in(3) {
            overrides += &service(&name, &g.overriding_fields());
        }
    }
    overrides += &service("added", &with_image(g.fields(Scope::Own)));
    main += &g.network_declarations();

    let mut files = vec![("lib/common.yaml", common), (".env", g.take_dotenv())];
    if g.one_in(2) {
        main +=
            g.pick(&["include: [sub/compose.yaml]\n", "include:\n  - path: ./sub/compose.yaml\n"]);
        g.networks = &["inner"];
        let mut included = "networks:\n  inner:\nservices:\n".to_owned();
        for _ in 0..3 {
            included += &service(&g.name(&["sub"]), &with_image(g.fields(Scope::Own)));
        }
        files.extend([("sub/compose.yaml", included), ("sub/.env", g.take_dotenv())]);
    }
    files.extend([("compose.yaml", main), ("compose.override.yaml", overrides)]);

    let both = ["-f", "compose.yaml", "-f", "compose.override.yaml"];
    let mut arguments = both[..2 * g.dice.roll(3)].to_vec();
    match g.dice.roll(4) {
        0 => arguments.extend(["--profile", "debug"]),
        1 => g.environment.push(("COMPOSE_PROFILES".into(), "tools,other".into())),
        _ => {}
    }
    if g.one_in(5) {
        arguments.extend(["-p", "chosen"]);
    }
    let directory = g.pick(&["shop", "Shop", "my.shop", "My Shop_2", "_shop-"]);
    Project { directory, files, arguments, environment: g.environment }
}

/// Whether fields belong to one service, and so may claim host ports and names.
#[derive(Clone, Copy, PartialEq)]
enum Scope {
    Own,
    Shared,
}

struct Generator {
    dice: Dice,
    /// Makes names and ports unique.
    serial: usize,
    /// The `.env` file of the Compose file that is being generated.
    dotenv: String,
    environment: Vec<(String, String)>,
    /// The networks that services may join.
    networks: &'static [&'static str],
}

impl Generator {
    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.dice.roll(choices.len())]
    }

    fn one_in(&mut self, sides: usize) -> bool {
        self.dice.roll(sides) == 0
    }

    fn unique(&mut self) -> usize {
        self.serial += 1;
        self.serial
    }

    fn name(&mut self, stems: &[&str]) -> String {
        format!("{}{}", self.pick(stems), self.unique())
    }

    /// One to three results of `make`, comma-separated.
    fn several(&mut self, mut make: impl FnMut(&mut Self) -> String) -> String {
        (0..=self.dice.roll(3)).map(|_| make(self)).collect::<Vec<_>>().join(", ")
    }

    fn take_dotenv(&mut self) -> String {
        let text = std::mem::replace(&mut self.dotenv, DOTENV.to_owned());
        if self.one_in(3) { text.replace('\n', "\r\n") } else { text }
    }

    /// Text that interpolates to `value`. The value must not contain quotes, braces or `$`.
    fn interpolated(&mut self, value: &str) -> String {
        let variable = self.name(&["V", "var_"]);
        let definition = match self.dice.roll(24) {
            0 => format!("{variable}={value}"),
            1 => format!("export {variable}=\"{value}\" # comment"),
            2 => format!("{variable}=old\n\n{variable}='{value}'"),
            3 => format!("{variable} = ${{UNSET:-{value}}}"),
            4 => {
                self.environment.push((variable.clone(), value.to_owned()));
                format!("{variable}=overridden")
            }
            5 => return format!("${{UNSET-{value}}}"),
            6 => return format!("${{EMPTY:-${{UNSET:-{value}}}}}"),
            7 => return format!("${{SET:+{value}}}"),
            8 => return format!("${{EMPTY-unused}}{value}"),
            _ => return value.to_owned(),
        };
        self.dotenv += &format!("{definition}\n");
        self.pick(&["${@}", "${@:-unused}", "${@?missing}"]).replace('@', &variable)
    }

    /// A YAML string that interpolates to `value`.
    fn string(&mut self, value: &str) -> String {
        let quote = self.pick(&['"', '\'']);
        format!("{quote}{}{quote}", self.interpolated(value))
    }

    /// A YAML number or boolean, which may be written as a string.
    fn scalar(&mut self, value: impl ToString) -> String {
        if self.one_in(2) { value.to_string() } else { self.string(&value.to_string()) }
    }

    fn fields(&mut self, scope: Scope) -> Vec<String> {
        let mut fields = vec![format!("labels: {}", self.labels())];
        if !self.one_in(3) {
            fields.push(format!("ports: [{}]", self.several(|g| g.port(scope))));
        }
        if self.one_in(2) {
            fields.push(format!("networks: {}", self.attachments(scope)));
        }
        if self.one_in(2) {
            fields.push(format!("healthcheck: {}", self.health_check()));
        }
        if self.one_in(6) {
            fields.push(format!("deploy: {{labels: {}}}", self.labels()));
        }
        for key in ["container_name", "hostname"] {
            if scope == Scope::Own && self.one_in(6) {
                let name = self.name(&["box", "Box-"]);
                fields.push(format!("{key}: {}", self.string(&name)));
            }
        }
        fields
    }

    fn overriding_fields(&mut self) -> Vec<String> {
        let mut fields = self.fields(Scope::Own);
        for field in &mut fields {
            if let Some((key @ ("ports" | "labels"), value)) = field.split_once(": ") {
                match self.dice.roll(5) {
                    0 => *field = format!("{key}: !reset []"),
                    1 => *field = format!("{key}: !override {value}"),
                    _ => {}
                }
            }
        }
        fields
    }

    fn port(&mut self, scope: Scope) -> String {
        let target = 1000 + 4 * self.unique();
        let published = 10_000 + target;
        let (targets, range) =
            (format!("{target}-{}", target + 2), format!("{published}-{}", published + 2));
        let protocol = self.pick(&["", "", "/tcp", "/udp", "/UDP"]);
        let ip = self.pick(&["", "", "127.0.0.1:", "0.0.0.0:", "[::1]:", "${EMPTY}:"]);
        let short = match self.dice.roll(if scope == Scope::Own { 12 } else { 4 }) {
            0 => return target.to_string(),
            1 => format!("{targets}{protocol}"),
            2 => format!("{}:{target}{protocol}", self.pick(&["127.0.0.1:", "${EMPTY}", "0"])),
            3 => return format!("{{target: {}}}", self.scalar(target)),
            4 => format!("{ip}{range}:{targets}{protocol}"),
            5 => format!("{ip}{range}:{target}{protocol}"),
            6 => {
                return format!(
                    "{published}:{target}, '{published}:{target}/tcp', {published}:{target}/udp"
                );
            }
            7 | 8 => {
                let rest = self.pick(&[
                    "",
                    ", protocol: udp",
                    ", mode: host",
                    ", host_ip: 127.0.0.1, protocol: tcp, mode: ingress",
                    ", name: Web UI, app_protocol: http",
                ]);
                return format!(
                    "{{target: {target}, published: {}{rest}}}",
                    self.scalar(published)
                );
            }
            _ => format!("{ip}{}:{target}{protocol}", self.interpolated(&published.to_string())),
        };
        format!("\"{short}\"")
    }

    fn attachments(&mut self, scope: Scope) -> String {
        let (start, count) = (self.dice.roll(self.networks.len()), 1 + self.dice.roll(2));
        let keys: Vec<_> = self.networks.iter().copied().skip(start).take(count).collect();
        if self.one_in(2) {
            return format!("[{}]", keys.join(", "));
        }
        let attachment = |key| match self.dice.roll(if scope == Scope::Own { 4 } else { 2 }) {
            0 => format!("{key}: null"),
            1 => format!("{key}: {{}}"),
            _ => {
                let aliases = self.several(|g| {
                    let alias = g.name(&["alias", "Alias_", "db.internal"]);
                    g.string(&alias)
                });
                format!("{key}: {{aliases: [{aliases}]}}")
            }
        };
        format!("{{{}}}", keys.into_iter().map(attachment).collect::<Vec<_>>().join(", "))
    }

    fn labels(&mut self) -> String {
        let is_list = self.one_in(2);
        // Use few keys, so that merged files set the same ones.
        let keys = ["tier", "Tier", "com.example.rule", "a-b_c"];
        let (start, count) = (self.dice.roll(keys.len()), 1 + self.dice.roll(3));
        let label = |key: &str| {
            // Never give a key the same value twice: if three merged layers set A, B and A, Compose
            // 5.5 keeps B.
            let serial = self.unique();
            let value = match self.dice.roll(9) {
                0 if is_list => return format!("{key}{serial}{}", self.pick(&["", "="])),
                0 => {
                    return format!(
                        "{key}{serial}: {}",
                        self.pick(&["true", "1.5", "null", "no", "''"])
                    );
                }
                1 if !is_list => return format!("{key}: {serial}"),
                1..=3 => {
                    self.pick(&["$$HOME", "$SET/x", "^/api$", "$3y$10", "$(id)", "é ü"]).to_owned()
                }
                _ => {
                    let value = self.pick(&["web", "Two Words", "a=b", "Host(`a.example`)"]);
                    self.interpolated(value)
                }
            };
            if is_list {
                format!("\"{key}={serial}{value}\"")
            } else {
                format!("{key}: \"{serial}{value}\"")
            }
        };
        let labels =
            keys.into_iter().skip(start).take(count).map(label).collect::<Vec<_>>().join(", ");
        if is_list { format!("[{labels}]") } else { format!("{{{labels}}}") }
    }

    fn health_check(&mut self) -> String {
        let command = self.pick(&["true", "curl -f localhost:80 || exit 1"]);
        let mut fields = vec![match self.dice.roll(9) {
            0 => format!("disable: {}", self.scalar(true)),
            1 => "test: [NONE]".to_owned(),
            2 => "disable: false".to_owned(),
            3 => "test: 'test $$(id -u) = $${UID} && grep ok$ /tmp/$(hostname)'".to_owned(),
            4 | 5 => format!("test: [CMD, check, {}]", self.string(command)),
            6 => format!("test: [CMD-SHELL, {}]", self.string(command)),
            _ => format!("test: {}", self.string(command)),
        }];
        for key in ["interval", "timeout", "start_period", "start_interval"] {
            if self.one_in(3) {
                let duration = self.pick(&["10s", "1m30s", "1.5s", "2500ms", "1h", "0s"]);
                fields.push(format!("{key}: {}", self.string(duration)));
            }
        }
        if self.one_in(3) {
            let retries = self.pick(&[0, 1, 5, 30]);
            fields.push(format!("retries: {}", self.scalar(retries)));
        }
        format!("{{{}}}", fields.join(", "))
    }

    fn network_declarations(&mut self) -> String {
        let front =
            self.pick(&["", "{}", "{driver: bridge}", "{driver: overlay, attachable: true}"]);
        let (internal, subnet) = (self.one_in(2), self.string("172.28.5.0/24"));
        let internal = self.scalar(internal);
        let name = self.pick(&["plain", "Mixed_Case", "${COMPOSE_PROJECT_NAME}-net"]);
        format!(
            "networks:\n  front: {front}\n  named:\n    name: {name}\n  unused:\n  \
             Back_End: {{internal: {internal}, ipam: {{config: [{{subnet: {subnet}}}]}}}}\n  \
             outside: {{external: true, name: {}}}\n",
            self.string(EXTERNAL_NETWORK)
        )
    }
}

fn with_image(mut fields: Vec<String>) -> Vec<String> {
    fields.push("image: busybox".into());
    fields
}

fn service(name: &str, fields: &[String]) -> String {
    format!("  {name}:\n{}", indent(4, fields))
}

fn indent(width: usize, lines: &[String]) -> String {
    lines.iter().map(|line| format!("{:width$}{line}\n", "")).collect()
}

/// Starting Compose costs more than reading a service, so each project has many.
const SERVICES: usize = 16;
const DOTENV: &str = "# settings\nSET=1\nEMPTY=\n";
