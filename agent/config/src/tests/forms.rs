//! The forms in which people write settings, and the messages for those that are rejected.

use clap::{Args as _, Command, FromArgMatches as _};

use super::{file, none, read};
use crate::settings::SETTINGS;
use crate::{Config, Flags};

fn load(bytes: &[u8], variable: impl Fn(&str) -> Option<String>) -> Result<Config, String> {
    let (_dir, path) = file(bytes);
    let config = Config::load_with(Flags { config: Some(path), ..Flags::default() }, variable);
    config.map(|config| Config { config: None, ..config }).map_err(|error| error.to_string())
}

#[test]
fn other_spellings_in_the_file_equal_the_documented_one() {
    for (documented, spellings) in [
        (
            "join: [192.0.2.1]",
            &["join: 192.0.2.1", "Join:\n- 192.0.2.1\n-\n", "join: ' 192.0.2.1, '"][..],
        ),
        ("join: [a, b]", &["join: a,b", "join: a b", "join: ['a, b']", "join: |\n  a\n  b\n"]),
        (
            "advertise: eth0,192.0.2.1",
            &["advertise: [eth0, 192.0.2.1]", "advertise: eth0 192.0.2.1"],
        ),
        ("listen: '::1'", &["listen: [::1]", "listen: '[::1]'"]),
        ("metrics_listen: 0.0.0.0:9", &["metrics-listen: :9"]),
        ("metrics_listen: 127.0.0.1:9", &["metricsListen: localhost:9"]),
        (
            "init_if_alone: true",
            &["init_if_alone: 'True'", "init_if_alone: yes", "init_if_alone: 1"],
        ),
        (
            "ports: {gossip: 16}",
            &["ports: {gossip: '16'}", "ports.gossip: 16/udp", "ports: {gossip: 0x10}"],
        ),
        (
            "dns: {ttl: 60}",
            &["dns.ttl: 1m", "DNS: {TTL: 60S}", "dns_ttl: 60 seconds", "dns: {<<: {ttl: 60}}"],
        ),
        (
            "dns: {listen: none}",
            &["dns: {listen: off}", "dns: {listen: None}", "dns: {listen: false}"],
        ),
        ("dns: {upstreams: [192.0.2.53]}", &["dns: {upstreams: 192.0.2.53}"]),
        ("firewall: leave", &["firewall: LEAVE"]),
        (
            "name: a",
            &["<<: [{name: a}, {name: b}]", "<<: [[{name: a}], {name: b}]", "# c\rname: a"],
        ),
        ("docker: {socket: /s}", &["docker: {socket: 'unix:///s'}"]),
        ("log: {format: json}", &["log: {format: JSON}", "---\n---\nlog_format: json\n---\n"]),
        ("log: {level: 'warn,dns=debug'}", &["log: {level: [warn, dns=debug]}"]),
        ("{listen: 192.0.2.1, advertise: 192.0.2.1}", &["listen: &ip 192.0.2.1\nadvertise: *ip"]),
        ("name: '007'", &["name: 007", "{<<: {name: other}, name: 007}"]),
    ] {
        let expected = read(documented).expect(documented);
        assert_ne!(expected, Config::default(), "{documented}");
        for text in spellings {
            assert_eq!(read(text).as_ref(), Ok(&expected), "{text}");
        }
    }
}

#[test]
fn empty_documents_sections_and_values_are_the_defaults() {
    for text in [
        "---\n# nothing yet\n",
        "---\n...\n",
        "\u{a0}# pasted\n\u{c}\n",
        "{}",
        "null",
        "dns: []\nlog: ~\nports: {}\ndocker: ''",
    ] {
        assert_eq!(read(text), Ok(Config::default()), "{text}");
    }
    assert_eq!(
        read("join: none\nmetrics_listen: none\ndns.transfer_keys: none"),
        Ok(Config::default())
    );
    for setting in SETTINGS {
        for empty in ["''", "null", "[]"] {
            assert_eq!(read(&format!("{}: {empty}", setting.key)), Ok(Config::default()));
        }
    }
}

#[test]
fn examples_in_messages_are_valid() {
    for setting in SETTINGS {
        let example = setting.example.replace("SECRET", "MDEyMzQ1Njc4OWFiY2RlZg==");
        read(&format!("{}: {example}", setting.key)).expect(setting.key);
    }
}

#[test]
fn encodings_and_line_ends_do_not_matter() {
    let expected = read("name: n\ndns: {ttl: 9}");
    let plain = "name: n\r\n# é\r\ndns:\r\n  ttl:\t9\r\n";
    for text in [plain.to_owned(), format!("\u{feff}{plain}")] {
        assert_eq!(load(text.as_bytes(), none), expected);
        for unit in [u16::to_le_bytes, u16::to_be_bytes] {
            let bytes: Vec<u8> = text.encode_utf16().flat_map(unit).collect();
            assert_eq!(load(&bytes, none), expected);
        }
    }
    assert_eq!(load(b"# caf\xe9\nname: n\ndns: {ttl: 9}", none), expected);
    let error = load(b"data_dir: /caf\xe9", none).expect_err("Latin-1 in a value");
    assert!(
        error.ends_with(":1:11: `data_dir` is not valid Unicode; save the file as UTF-8"),
        "{error}"
    );
}

#[test]
fn variables_accept_what_env_files_leave_in_them() {
    for (name, value, documented) in [
        ("INIT_IF_ALONE", "1", "init_if_alone: true"),
        ("DOCKER_ENABLED", "False\r", "docker: {enabled: false}"),
        ("FIREWALL", "\"Leave\"", "firewall: leave"),
        ("DATA_DIR", "/nonexistent\r", "data_dir: /nonexistent"),
        ("NAME", " ", ""),
        ("JOIN", "'a, b,'", "join: [a, b]"),
        ("JOIN", "[\"a\", \"[::1]:9\"]", "join: [a, '[::1]:9']"),
        ("DNS_UPSTREAMS", "[::1]:54 [::2]", "dns: {upstreams: ['[::1]:54', '::2']}"),
    ] {
        let variable =
            |asked: &str| (asked == format!("OVERLAYD_{name}")).then(|| value.to_owned());
        assert_eq!(load(b"", variable), Ok(read(documented).expect(documented)), "{name}={value}");
    }
}

#[test]
fn an_existing_directory_keeps_its_stray_characters() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let data = dir.path().join("data\r");
    std::fs::create_dir(&data).expect("a directory in it");
    let variable = |name: &str| (name == "OVERLAYD_DATA_DIR").then(|| data.display().to_string());
    assert_eq!(load(b"", variable).expect("valid").data_dir, data);
}

#[test]
fn flags_accept_other_spellings() {
    for (flag, documented) in [
        ("--firewall=Leave", "firewall: leave"),
        ("--init-if-alone=yes", "init_if_alone: true"),
        ("--metrics-listen=:9", "metrics_listen: 0.0.0.0:9"),
        ("--join=a, b,", "join: [a, b]"),
    ] {
        let matches =
            Flags::augment_args(Command::new("agent")).try_get_matches_from(["agent", flag]);
        let mut config = Config::default();
        Flags::from_arg_matches(&matches.expect(flag)).expect(flag).set(&mut config).expect(flag);
        assert_eq!(Ok(config), read(documented));
    }
}

#[test]
fn errors_name_the_line_the_key_and_the_right_form() {
    for (text, line, message) in [
        ("dns: {ttl: 5}\ndns: {listen: none}", 2, "`dns` is given twice, first on line 1"),
        ("dns: {ttl: 5}\ndns.ttl: 6", 2, "`dns.ttl` is given twice, first on line 1"),
        ("advertize: eth0", 1, "`advertize` is not a setting; did you mean `advertise`?"),
        ("logs: {level: info}", 1, "did you mean `log`?"),
        ("dns:\n  upstream: x", 2, "under `dns`; did you mean `upstreams`?"),
        ("dns:\nttl: 5", 2, "did you mean `dns: {ttl: 30s}`?"),
        ("log:\n  data_dir: /d", 2, "did you mean `data_dir`, without indentation?"),
        ("log: {colour: on}", 1, "the keys are level, format"),
        ("token: x", 1, "set `token_file`"),
        ("log: debug", 1, "write, for example, `log: {level: debug}`"),
        ("log: {level: info,dns=debug}", 1, "quotes around a value with commas"),
        ("name: [a, b]", 1, "`name` takes one value, such as `name: host1`"),
        ("join:\n- host: a", 2, "`join` takes a value or a list of values, such as `join: ["),
        (
            "dns:\n  upstreams:\n  - 192.0.2.1\n  - a.example",
            4,
            "`dns.upstreams`: \"a.example\" is not IP",
        ),
        ("ports: {vxlan: 70000}", 1, "`ports.vxlan`: \"70000\" is not a UDP port number"),
        ("firewall: true", 1, "`firewall`: \"true\" is not integrate or leave"),
        ("firewall: {leave: }", 1, "`firewall` takes one value"),
        ("firewall: !leave", 1, "this YAML tag is not supported"),
        ("name: !!binary MDA3", 1, "this YAML tag is not supported"),
        ("docker: {enabled: maybe}", 1, "`docker.enabled`: \"maybe\" is not true or false"),
        ("advertise: [a, b, c, d, e]", 1, "at most four"),
        ("dns:\n\tttl: 5", 2, "indent with spaces"),
        ("dns:\n\u{a0}\u{a0}listen: 192.0.2.1", 2, "non-breaking spaces"),
        ("listen: [::1]:7947", 1, "put quotes around"),
        ("name: n\njoin:\u{a0}a\nlog:", 2, "non-breaking spaces"),
        ("name=n", 1, "expected lines of `key: value`"),
        ("name: n\n---\njoin: a", 3, "a second YAML document"),
    ] {
        let error = read(text).expect_err(text);
        assert!(
            error.starts_with(&format!("c.yaml:{line}:")) && error.contains(message),
            "{text}: {error}"
        );
    }
}

#[test]
fn size_and_nesting_are_bounded() {
    assert!(load(&vec![b'#'; (1 << 20) + 1], none).is_err());
    for text in [
        format!("name: {}{}", "[".repeat(20), "]".repeat(20)),
        format!("join: [{}]", "a,".repeat(10_001)),
    ] {
        assert!(read(&text).expect_err("too large").contains("the file has more than"));
    }
    let lists: String = (0..60).map(|n| format!("l{}: &l{0} [*l{n}, *l{n}]\n", n + 1)).collect();
    let merges = format!("l0: &l0 []\n{lists}<<: *l60");
    assert!(read(&merges).expect_err("too large").contains("`<<` adds more than"));
    let aliases = format!("join: [&a {}, {}]", "a".repeat(100_000), "*a,".repeat(1_000));
    assert!(read(&aliases).expect_err("too large").contains("`join` is longer than"));
}
