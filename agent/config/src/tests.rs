//! Tests of the configuration sources and their precedence.

mod forms;
mod reference;
mod secrets;

use super::*;

fn none(_: &str) -> Option<String> {
    None
}

fn file(text: impl AsRef<[u8]>) -> (tempfile::TempDir, PathBuf) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("config.yaml");
    std::fs::write(&path, text).expect("a file in it");
    (dir, path)
}

#[test]
fn a_flag_beats_the_environment_which_beats_the_file_which_beats_the_default() {
    let (_dir, path) = file("name: f\ndata_dir: /f\nrun_dir: /f\ndns:\n  ttl: 9\n");
    let flags = Flags { config: Some(path.clone()), name: Some("flag".into()), ..Flags::default() };
    let config = Config::load_with(flags, |variable| match variable {
        "OVERLAYD_NAME" => Some("environment".into()),
        "OVERLAYD_DATA_DIR" => Some("/environment".into()),
        _ => None,
    })
    .expect("all sources are well formed");

    assert_eq!(config.name.as_deref(), Some("flag"));
    assert_eq!(config.data_dir, Path::new("/environment"));
    assert_eq!(config.run_dir, Path::new("/f"));
    assert_eq!(config.dns.ttl, 9);
    assert_eq!(config.ports.vxlan, 7948);
    assert_eq!(config.config, Some(path));
}

#[test]
fn fast_path_is_auto_by_default_and_accepts_booleans() {
    let mode = |value: &str| {
        Config::from_yaml(&format!("fast_path: {value}"), Path::new("c.yaml")).map(|c| c.fast_path)
    };
    for (values, expected) in [
        (["off", "false", "Off"], FastPath::Off),
        (["on", "true", "'ON'"], FastPath::On),
        (["", "Auto", "\"auto\""], FastPath::Auto),
    ] {
        assert_eq!(values.map(|value| mode(value).expect(value)), [expected; 3]);
    }
    assert!(mode("fast").expect_err("no mode").to_string().contains("auto, on or off"));
}

#[test]
fn a_file_that_was_asked_for_must_be_there() {
    let flags = Flags { config: Some("/nonexistent/c.yaml".into()), ..Flags::default() };
    let error = Config::load_with(flags, none).expect_err("no such file");
    assert_eq!(error.to_string(), "cannot read /nonexistent/c.yaml");
}

#[test]
fn the_port_of_gossip_is_the_one_of_listen_else_of_ports() {
    let config = |text: &str| {
        let (_dir, path) = file(text);
        Config::load_with(Flags { config: Some(path), ..Flags::default() }, none)
            .expect("well formed")
    };
    let v4 = IpAddr::from([192, 0, 2, 1]);
    let v6: IpAddr = "2001:db8::1".parse().expect("an address");
    assert_eq!(config("").listen_address(v4).to_string(), "0.0.0.0:7947");
    assert_eq!(config("").listen_address(v6).to_string(), "[::]:7947");
    assert_eq!(config("ports: {gossip: 8000}").listen_address(v4).to_string(), "0.0.0.0:8000");
    assert_eq!(config("listen: 192.0.2.1").listen_address(v4).to_string(), "192.0.2.1:7947");
    assert_eq!(config("listen: 192.0.2.1:9").listen_address(v4).to_string(), "192.0.2.1:9");
}

#[test]
fn docker_integration_defaults_to_on_only_with_the_default_run_dir() {
    let plugin = |text: &str| {
        let (_dir, path) = file(text);
        let flags = Flags { config: Some(path), ..Flags::default() };
        Config::load_with(flags, none).expect("well formed").docker_plugin()
    };
    let own = Some(PathBuf::from(DOCKER_PLUGIN_SOCKET));
    assert_eq!(plugin(""), own);
    assert_eq!(plugin("docker: {enabled: false, plugin_socket: /p}"), None);
    assert_eq!(plugin("run_dir: /tmp/x"), None);
    assert_eq!(plugin("{run_dir: /tmp/x, docker: {enabled: true}}"), own);
    assert_eq!(plugin("{run_dir: /tmp/x, docker: {plugin_socket: /p}}"), Some("/p".into()));
}

#[test]
fn the_token_comes_from_the_environment_else_from_its_file() {
    let (_dir, path) = file("OVL1-x\n");
    let flags = Flags { token_file: Some(path), ..Flags::default() };
    let from_file = Config::load_with(flags.clone(), none).expect("well formed");
    assert_eq!(from_file.read_token().expect("readable").as_deref(), Some("OVL1-x"));
    let both =
        Config::load_with(flags, |name| (name == "OVERLAYD_TOKEN").then(|| "OVL1-y".to_owned()));
    let both = both.expect("well formed");
    assert_eq!(both.read_token().expect("readable").as_deref(), Some("OVL1-y"));
    assert!(!format!("{both:?}").contains("OVL1"));
}

fn read(text: &str) -> Result<Config, String> {
    Config::from_yaml(text, Path::new("c.yaml")).map_err(|error| error.to_string())
}

#[test]
fn a_file_may_hold_every_setting() {
    let config = read(
        "data_dir: /d\nrun_dir: /r\nadvertise: eth0:7000\nlisten: 192.0.2.1:7001\nname: n\n\
             join: [192.0.2.2, peer:7002]\ntoken_file: /t\ninit_if_alone: false\n\
             ports: {gossip: 1, vxlan: 2, wireguard: 3, encrypted: 4}\n\
             dns: {upstreams: [192.0.2.53, '[2001:db8::53]:54'], ttl: 6, listen: none}\n\
             log: {level: debug, format: json}\nfirewall: leave\nwireguard: kernel\n\
             docker: {plugin_socket: /p, socket: /s}\n",
    )
    .expect("well formed");
    assert_eq!(config.advertise.expect("given").to_string(), "eth0:7000");
    assert_eq!(config.join, ["192.0.2.2", "peer:7002"]);
    assert_eq!(config.ports, Ports { gossip: 1, vxlan: 2, wireguard: 3, encrypted: 4 });
    let upstreams: Vec<_> = config.dns.upstreams.iter().map(ToString::to_string).collect();
    assert_eq!(upstreams, ["192.0.2.53:53", "[2001:db8::53]:54"]);
    assert_eq!(config.dns.listen, None);
    assert_eq!(config.log.format, LogFormat::Json);
    assert_eq!(config.firewall, Firewall::Leave);
    assert_eq!(config.wireguard, Wireguard::Kernel);
    assert_eq!(config.docker.plugin_socket.as_deref(), Some(Path::new("/p")));
    assert_eq!(config.docker.socket, Path::new("/s"));
}

#[test]
fn an_empty_file_is_all_defaults() {
    assert_eq!(read("").expect("empty"), Config::default());
    assert_eq!(read("# nothing\n\n").expect("a comment"), Config::default());
}

#[test]
fn the_file_that_is_installed_shows_every_setting_and_sets_none() {
    let text = include_str!("../../../deploy/config.yaml");
    assert_eq!(read(text), Ok(Config::default()));
    let settings = text.lines().filter(|line| !line.starts_with("# "));
    let settings = settings.collect::<Vec<_>>().join("\n").replace('#', "");
    let (shown, default) = (read(&settings).expect("well formed"), Config::default());
    let all = format!("{default:#?}");
    let keys = all.lines().filter_map(|line| Some(line.trim().split_once(": ")?.0));
    // These two cannot be set in a file.
    for key in keys.filter(|key| !["config", "token"].contains(key)) {
        assert!(settings.contains(&format!("{key}: ")), "{key} is not shown");
    }
    // The values shown must be the defaults.
    assert_eq!(shown.docker_plugin(), default.docker_plugin());
    assert_eq!((shown.data_dir, shown.run_dir), (default.data_dir, default.run_dir));
    assert_eq!((shown.ports, shown.dns.ttl), (default.ports, default.dns.ttl));
    assert_eq!(shown.dns.listen, default.dns.listen);
    assert_eq!((shown.firewall, shown.log), (default.firewall, default.log));
    assert_eq!(shown.docker.socket, default.docker.socket);
    assert_eq!(shown.init_if_alone, default.init_if_alone);
}

#[test]
fn an_unknown_key_is_an_error_with_its_place() {
    let error = read("name: n\ndns:\n  tll: 4\n").expect_err("no such key");
    assert!(error.starts_with("c.yaml:3:3: "), "{error}");
    assert!(error.contains("tll") && error.contains("ttl"), "{error}");
}

#[test]
fn a_value_of_the_wrong_kind_is_an_error_with_its_place() {
    let error = read("name: n\nports:\n  gossip: many\n").expect_err("not a port");
    assert!(error.starts_with("c.yaml:3:11: "), "{error}");
    let error = read("listen: nowhere\n").expect_err("not an address");
    assert_eq!(
        error,
        "c.yaml:1:9: `listen`: \"nowhere\" is not IP[:port], such as 192.0.2.1 or 0.0.0.0:7947"
    );
}

#[test]
fn a_variable_that_cannot_be_read_names_itself() {
    let error = Config::load_with(Flags::default(), |name| {
        (name == "OVERLAYD_DNS_TTL").then(|| "soon".to_owned())
    })
    .expect_err("not a number");
    assert_eq!(
        error.to_string(),
        "OVERLAYD_DNS_TTL: \"soon\" is not a whole number of seconds below 2^32, such as 30, 30s or 1h30m"
    );
}

#[test]
fn ttl_is_a_number_of_seconds_or_a_duration() {
    let (_dir, path) = file("");
    let ttl = |text: &str| {
        let flags = Flags { config: Some(path.clone()), ..Flags::default() };
        let variable = |name: &str| (name == "OVERLAYD_DNS_TTL").then(|| text.to_owned());
        let configs =
            [Config::load_with(flags, variable).ok(), read(&format!("dns:\n  ttl: {text}")).ok()];
        configs.map(|config| Some(config?.dns.ttl))
    };
    for (text, seconds) in [
        ("0", 0),
        ("30", 30),
        ("+30", 30),
        ("4294967295", u32::MAX),
        ("30s", 30),
        ("2000ms", 2),
        ("1h30m", 5_400),
        ("1.5h", 5_400),
        ("1d 1s", 86_401),
    ] {
        assert_eq!(ttl(text), [Some(seconds); 2], "{text}");
    }
    for text in ["-1", "-1s", "1.5", "500ms", "1h30", "5M", "4294967296", "200y", "true", "[5, 6]"]
    {
        assert_eq!(ttl(text), [None; 2], "{text}");
    }
    let error = read("dns:\n  ttl: 500ms").expect_err("not whole seconds");
    assert!(error.starts_with("c.yaml:2:") && error.contains("1h30m"), "{error}");
}

#[test]
fn ttl_accepts_every_yaml_integer() {
    let spellings = [
        "16",
        "+16",
        "-0",
        "00",
        "016",
        "019",
        "0x10",
        "0X10",
        "0o20",
        "0b10000",
        "1_6",
        "'16'",
        "' 16 '",
        "'016'",
        "'0x10'",
        "!!int 16",
        "!!int '16'",
        "!!str 16",
    ];
    for text in spellings {
        if let Ok(integer) = serde_saphyr::from_str::<u32>(text) {
            assert_eq!(
                read(&format!("dns:\n  ttl: {text}")).map(|config| config.dns.ttl),
                Ok(integer),
                "{text}"
            );
        }
    }
}

#[test]
fn a_secret_that_cannot_be_read_is_not_shown() {
    let error = Config::load_with(Flags::default(), |name| {
        (name == "OVERLAYD_DNS_TRANSFER_KEYS").then(|| "hmac-sha256:ns2:sesame".to_owned())
    });
    let error = error.expect_err("too short").to_string();
    assert!(error.contains("tsig-keygen") && !error.contains("sesame"), "{error}");
}

#[test]
fn an_empty_variable_is_a_missing_one() {
    let config =
        Config::load_with(Flags::default(), |_| Some(String::new())).expect("nothing to read");
    assert_eq!(config, Config::load_with(Flags::default(), none).expect("nothing to read"));
}

#[test]
fn a_key_without_a_value_has_its_default() {
    let all = format!("{:#?}", Config::default());
    let keys = all.lines().filter_map(|line| Some(line.split_once(": ")?.0));
    let keys = keys.filter(|key| !["config", "token"].contains(&key.trim()));
    let text: String = keys.map(|key| format!("{key}:\n")).collect();
    assert!(text.contains("ttl:"), "{text}");
    assert_eq!(read(&text), Ok(Config::default()));
}
