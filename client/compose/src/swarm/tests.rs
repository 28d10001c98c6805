//! Diagnostics, restrictions and limits. The `deploy` crate compares resolved values with Docker's.

use std::io::{self, ErrorKind};
use std::path::Path;

use api::types::Dialect;

use crate::{
    FileKind, Interpolation, Loader, ParsedStack, Problems, Request, Source, Stack,
    merge_swarm_files, read_with,
};

/// Has the files in `/secrets`, except for those named `absent…`, and three env files.
struct Disk;

impl Loader for Disk {
    fn load(&mut self, path: &Path, _: FileKind) -> io::Result<Source> {
        let name = path.display().to_string();
        let text = match name.as_str() {
            "crlf.env" => "A='a$b' \r\n\r\nB=\r\n",
            "cr.env" => "A=hunter2\rB=b\r",
            "shell.env" => "A=a\nexport hunter2=hunter2\n",
            _ => return Err(ErrorKind::NotFound.into()),
        };
        Ok(Source { name, text: text.into() })
    }

    fn probe(&self, path: &Path) -> io::Result<()> {
        let is_absent = path.to_string_lossy().starts_with("/secrets/absent");
        if is_absent { Err(ErrorKind::NotFound.into()) } else { Ok(()) }
    }
}

fn request(texts: &[&str]) -> Request {
    let files = texts.iter().zip(1..);
    let files =
        files.map(|(text, number)| Source { name: format!("{number}.yml"), text: (*text).into() });
    Request {
        files: files.collect(),
        environment: [("SECRET".into(), "hunter2".into())].into(),
        project: Some("shop".into()),
        dialect: Dialect::Swarm,
        base: "/stack".into(),
        secrets_dir: Some("/secrets".into()),
        ..Request::default()
    }
}

/// A file whose line 2 has the `settings` of service `web`.
fn web(settings: &str) -> String {
    format!("services:\n  web: {{image: web, {settings}}}\n")
}

fn stack(request: &Request) -> Stack {
    read_with(request, &mut Disk).unwrap_or_else(|problems| panic!("{problems}")).stack
}

fn messages(texts: &[&str]) -> String {
    let (Ok(ParsedStack { notices: found, .. }) | Err(Problems(found))) =
        read_with(&request(texts), &mut Disk);
    let text = Problems(found).to_string();
    assert!(!text.contains("hunter2"), "{text}");
    text
}

#[test]
fn each_problem_has_its_position_and_quotes_no_variable() {
    let cases = [
        ("mem_limit: 1g", "error: Swarm does not allow `mem_limit`"),
        ("port: [80]", "did you mean `ports`"),
        ("depends_on: {db: {}}", "error: `depends_on` must be a list"),
        ("user: 'a${SECRET:+b}'", "error: a `$` starts no valid variable"),
        ("user: $1$SECRET", "notice: a `$` that starts no valid variable"),
        ("environment: {A: '${B:?}'}", "error: required variable `B`"),
        ("environment: {A: $B}", "no `.env` file is read"),
        ("command: a '$SECRET", "error: the command ends inside quotes"),
        ("ports: !reset []", "error: Swarm files have no `!reset`"),
        ("ports: [$SECRET]", "error: invalid port `$SECRET`"),
        ("ports: ['127.0.0.1:80:80']", "notice: this port is published only on its address"),
        ("ports: [{target: 80, host_ip: ''}]", "error: `host_ip`"),
        ("volumes: ['$SECRET:/a']", "is not defined"),
        ("volumes: ['/a:/a', '/b:/a/']", "error: the service already mounts"),
        ("volumes: ['/a:/a:nocopy']", "error: the mount has options of another type"),
        ("volumes: [':/a']", "error: the mount has an empty part"),
        ("volumes: ['/a:/a:$SECRET']", "error: mount option"),
        ("volumes: ['/a:/a:z']", "notice: mount option"),
        ("volumes: ['./a:/a']", "notice: a relative bind mount"),
        ("tty: $SECRET", "error: `tty` must be true or false"),
        ("restart: 'no'", "notice: `restart` is ignored"),
        ("deploy: {mode: global, replicas: 1}", "error: a global service"),
        ("env_file: absent.env", "error: cannot read `absent.env`"),
    ];
    for (settings, expected) in cases {
        let text = messages(&[&web(settings)]);
        assert!(text.starts_with("1.yml:2:") && text.contains(expected), "{settings}: {text}");
    }
    assert_eq!(messages(&[&web("restart: always, hostname: 'web-{{.Task.Slot}}'")]), "");
}

#[test]
fn a_fixed_hostname_is_marked_unless_it_also_names_the_service() {
    let marked = |request: &Request| {
        stack(request).services["web"].labels.get(api::compose::HOSTNAME).cloned()
    };
    for (settings, expected) in [
        ("hostname: First.Example.", Some("first.example")),
        ("hostname: web", None),
        ("hostname: www, networks: {default: {aliases: [www]}}", None),
        ("hostname: 'web-{{.Task.Slot}}'", None),
    ] {
        assert_eq!(marked(&request(&[&web(settings)])).as_deref(), expected, "{settings}");
    }
    let compose = Request { dialect: Dialect::Compose, ..request(&[&web("hostname: first")]) };
    assert_eq!(marked(&compose), None);
}

#[test]
fn env_files_lose_only_their_line_endings() {
    let text = stack(&request(&[&web("env_file: crlf.env")])).startup.document.to_yaml();
    assert!(text.contains("A: \"'a$$b' \"\n      B: \"\"\n"), "{text}");
    assert!(messages(&[&web("env_file: shell.env")]).starts_with("shell.env:2:1: error"));
    assert!(messages(&[&web("env_file: cr.env")]).starts_with("cr.env:1:1: notice"));
}

#[test]
fn only_a_discovery_directory_is_created_for_a_bind_mount() {
    for (source, creates) in [("/srv/data", false), ("/run/overlayd/discovery/edge", true)] {
        let stack = stack(&request(&[&web(&format!("volumes: ['{source}:/a']"))]));
        assert_eq!(stack.startup.deploy["web"].create_host_path["/a"], creates);
    }
}

#[test]
fn a_merge_reports_what_it_loses() {
    let restricted = "ports: [{target: 80, published: 80, x-overlayd: {sources: [10.0.0.0/8]}}]";
    let cases = [
        ("read_only: true", "read_only: false", "notice: an empty value, 0 or false"),
        ("ports: ['53:53', '53:53/udp']", "", "notice: merging files keeps only the last"),
        ("healthcheck: {test: [CMD, a]}", "healthcheck: {test: [CMD, b]}", "is appended"),
        ("ports: ['127.0.0.1:80:80']", "ports: ['80:80']", "replaces a port that has `host_ip`"),
        (restricted, "ports: ['80:80']", "error: this entry replaces a port that has `sources`"),
    ];
    for (first, second, expected) in cases {
        let text = messages(&[&web(first), &web(second)]);
        assert!(text.contains(expected), "{first}: {text}");
    }
    let first = web("") + "networks: {default: {attachable: true, driver_opts: {a: b}}}";
    let text = messages(&[&first, "networks: {default: {driver_opts: {}}}"]);
    assert!(text.contains("`attachable` no longer") && text.contains("`a` no longer"));
}

#[test]
fn a_later_file_narrows_restrictions_and_drops_none() {
    let first = web("x-overlayd: {allow_to: [a.example, b.example]}")
        + "networks: {default: {x-overlayd: {isolated: true}}}";
    let second = web("x-overlayd: {allow_to: [a.example]}") + "networks: {default: }";
    let stack = stack(&request(&[&first, &second]));
    assert!(stack.networks["default"].request.isolated);
    assert_eq!(stack.services["web"].allow_to.iter().flatten().count(), 1);
}

#[test]
fn only_used_networks_are_created_and_any_value_encrypts() {
    let text =
        web("networks: [back]") + "networks: {idle: , back: {driver_opts: {encrypted: 'false'}}}";
    let networks = stack(&request(&[&text])).networks;
    assert_eq!(Vec::from_iter(networks.keys()), ["back"]);
    assert_eq!(networks["back"].request.encrypted, Some(true));
}

#[test]
fn the_mtu_option_of_an_overlay_network_includes_swarms_overhead() {
    let lan = "driver: macvlan, ipam: {config: [{subnet: 10.2.0.0/24}]},";
    for (settings, options, expected) in [
        ("", "1450", Some(1400)),
        ("driver: overlay,", "'9000'", Some(8950)),
        ("", "1450, encrypted: ''", Some(1372)),
        ("", "1300", Some(1280)),
        ("", "50", Some(1280)),
        ("", "0", None),
        ("x-overlayd: {mtu: 1420},", "1450", Some(1420)),
        (lan, "1450, parent: eth0", Some(1450)),
    ] {
        let network = format!("{{{settings} driver_opts: {{{}: {options}}}}}", crate::MTU_OPTION);
        let text = web("") + &format!("networks: {{default: {network}}}");
        let stack = stack(&request(&[&text]));
        let saved = crate::read_document(&stack.startup.document, "shop", Dialect::Swarm);
        let saved = saved.unwrap_or_else(|problems| panic!("{problems}"));
        let mtus = [stack, saved].map(|stack| stack.networks["default"].request.mtu);
        assert_eq!(mtus, [expected; 2], "{network}");
    }
}

#[test]
fn a_name_in_upper_case_keeps_its_volumes_and_networks() {
    let text = web("volumes: ['data:/data']") + "volumes: {data: }";
    let named = |name: &str| Request { project: Some(name.into()), ..request(&[&text]) };
    let stack = stack(&named("Shop"));
    assert_eq!(
        (&*stack.project, &*stack.networks["default"].request.name),
        ("shop", "Shop_default")
    );
    assert!(stack.startup.document.to_yaml().contains("name: Shop_data"));
    assert_eq!(stack.startup.document.stack_name("web"), Some("Shop"));
    for name in ["", "-a", "a b", "../a"] {
        assert!(read_with(&named(name), &mut Disk).is_err(), "{name}");
    }
}

#[test]
fn all_missing_external_files_are_reported_and_no_name_leaves_the_directory() {
    let text = web("secrets: [found, absent1, parent, root], configs: [{source: absent2}, key.v2]")
        + "
secrets:
  found: {external: {name: key.v2}}
  absent1: {external: true}
  parent: {external: true, name: a/../../key}
  root: {external: true, name: /key}
  absent-and-unused: {external: true}
configs: {absent2: {external: true}, key.v2: {external: true}}";
    for dialect in [Dialect::Compose, Dialect::Swarm] {
        let request = Request { dialect, ..request(&[&text]) };
        let startup = stack(&request).startup;
        assert_eq!(startup.document.file("secrets", "found"), Some("/secrets/key.v2"));
        assert!(startup.document.is_from_secrets_dir("found"));
        let names =
            startup.deploy_errors.iter().filter_map(|error| error.message.split('`').nth(1));
        assert_eq!(Vec::from_iter(names), ["absent1", "a/../../key", "/key", "absent2", "key.v2"]);
        assert_eq!(stack(&Request { secrets_dir: None, ..request }).startup.deploy_errors.len(), 6);
    }
}

#[test]
fn output_without_interpolation_is_the_same_stack() {
    let original = request(&[&web(
        "command: '${C:-a b}', ports: ['${P:-80}:80'], volumes: ['${D:-/d}:/d'], tty: '${T:-on}', \
         labels: ['$SECRET=$$'], env_file: crlf.env",
    )]);
    let (text, _) = merge_swarm_files(&original, Interpolation::Skip, &mut Disk).expect("valid");
    assert!(!text.contains("hunter2"), "{text}");
    let document = |request| stack(request).startup.document.to_yaml();
    assert_eq!(document(&request(&[&text])), document(&original));
}

#[test]
fn port_ranges_cannot_expand_without_limit() {
    let text = messages(&[&web(&format!("ports: [{}]", "1-65535, ".repeat(1_000)))]);
    assert!(text.contains("expands to more than the limit"), "{text}");
}

#[test]
fn what_caddy_could_read_only_from_swarm_is_refused() {
    let config = "configs: {base: {file: /secrets/base, labels: {caddy: }}}";
    let text = messages(&[&(web("") + config)]);
    assert!(text.contains("error: caddy-docker-proxy cannot find config `base`"), "{text}");
    assert!(text.contains("CADDY_DOCKER_CADDYFILE_PATH=/base"), "{text}");
    for (setting, is_refused) in [
        ("command: docker-proxy", true),
        ("command: docker-proxy --caddyfile-path /base", false),
        ("environment: [CADDY_DOCKER_CADDYFILE_PATH=/base]", false),
    ] {
        let text = messages(&[&(web(&format!("configs: [base], {setting}")) + config)]);
        assert_eq!(text.contains("error: "), is_refused, "{setting}: {text}");
    }
    for (template, is_refused) in [
        ("{{.Spec.TaskTemplate.ContainerSpec.Image}}", true),
        ("{{.Spec.TaskTemplate.ContainerSpec.Labels.site}}", false),
        ("{{.Spec.UpdateConfig.Order}}", true),
        ("{{print $$.CreatedAt}}", true),
        ("{{(semver .Spec.Name).Metadata}}", false),
        ("{{.Spec.Labels.Version}}.Version", false),
    ] {
        let text = messages(&[&web(&format!("deploy: {{labels: ['caddy={template}']}}"))]);
        assert_eq!(text.contains("error: label `caddy` reads"), is_refused, "{text}");
    }
}

#[test]
fn a_credential_that_a_caddy_template_reads_is_refused() {
    for (read, is_refused) in [("auth.password", true), ("auth.user", false)] {
        let site = format!(r#"caddy: '{{{{index .Spec.Labels "{read}"}}}}'"#);
        let text = messages(&[&web(&format!("deploy: {{labels: {{auth.password: x, {site}}}}}"))]);
        assert_eq!(text.contains("error: label `auth.password`"), is_refused, "{text}");
    }
}

#[test]
fn caddys_templates_are_checked_under_a_custom_prefix() {
    for (template, refusal) in [
        ("{{.Spec.TaskTemplate.ContainerSpec.Image}}", Some("error: label `public` reads")),
        (r#"{{index .Spec.Labels "auth.password"}}"#, Some("error: label `auth.password`")),
        ("{{.Spec.Name}}", None),
    ] {
        let labels = format!("auth.password: x, public: '{template}'");
        let text = messages(&[&web(&format!("deploy: {{labels: {{{labels}}}}}"))]);
        assert_eq!(text.contains(refusal.unwrap_or("error: ")), refusal.is_some(), "{text}");
    }
}

#[test]
fn a_config_with_caddys_custom_prefix_is_refused() {
    let config = "configs: {base: {file: /secrets/base, labels: {public: }}}";
    for (setting, is_refused) in [
        ("environment: [CADDY_DOCKER_LABEL_PREFIX=public]", true),
        ("command: docker-proxy --label-prefix public", true),
        ("command: docker-proxy --label-prefix=public", true),
        ("command: docker-proxy", false),
    ] {
        let text = messages(&[&(web(setting) + config)]);
        assert_eq!(text.contains("cannot find config `base`"), is_refused, "{setting}: {text}");
    }
}
