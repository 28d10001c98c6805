//! The keys `failover`, `restart_unhealthy`, `shared` and `disposable`.

use std::time::Duration;

use compose::{Failover, Problems, Request, Source, Stack, read};

/// Reads the service `web` with these `x-overlayd` keys and other settings.
fn stack(keys: &str, settings: &str) -> Result<Stack, Problems> {
    let text = format!("services:\n  web: {{image: x, x-overlayd: {{{keys}}}, {settings}}}");
    let request = Request {
        files: vec![Source { name: "shop.yaml".into(), text }],
        project: Some("shop".into()),
        environment: [("SECRET".into(), "hunter2".into())].into(),
        ..Request::default()
    };
    read(&request).map(|parsed| parsed.stack)
}

#[test]
fn values_are_read() {
    let deploy = |keys: &str| stack(keys, "").expect(keys).startup.deploy["web"].clone();
    let on = |standbys, seconds| Some(Failover { standbys, delay: Duration::from_secs(seconds) });
    for (value, expected) in [
        ("true", on(None, 10)),
        ("'${UNSET:-yes}'", on(None, 10)),
        ("{}", on(None, 10)),
        ("{standbys: 256, delay: 5s}", on(Some(256), 5)),
        ("{delay: 1h}", on(None, 3600)),
        ("false", None),
        ("'${UNSET:-}'", None),
    ] {
        assert_eq!(deploy(&format!("failover: {value}")).failover, expected, "{value}");
    }
    let web = deploy("restart_unhealthy: true, shared: /a/, disposable: [/b//c, /d]");
    assert!(web.restart_unhealthy && web.shared.iter().eq(["/a"]));
    assert!(web.disposable.iter().eq(["/b/c", "/d"]));
}

#[test]
fn invalid_values_are_errors_on_any_network() {
    for (keys, expected) in [
        ("failover: 2", "true, false or a mapping"),
        ("failover: $SECRET", "true, false or a mapping"),
        ("failover: {standby: 1}", "`standbys`"),
        ("failover: {standbys: 0}", "from 1 to 256"),
        ("failover: {standbys: 257}", "from 1 to 256"),
        ("failover: {delay: 4999ms}", "from 5s to 1h"),
        ("failover: {delay: 61m}", "from 5s to 1h"),
        ("failover: {delay: 30}", "add a unit"),
        ("restart_unhealthy: always", "true or false"),
        ("shared: [$SECRET]", "path in the container"),
        ("disposable: true", "absolute paths"),
        ("shared: /a, disposable: /a/", "cannot be both"),
    ] {
        for settings in ["", "network_mode: host"] {
            let error = stack(keys, settings).expect_err(keys).to_string();
            assert!(error.starts_with("shop.yaml:2:") && error.contains(expected), "{error}");
            assert!(!error.contains("hunter2"), "{error}");
        }
    }
}

#[test]
fn only_data_keeps_the_pin_of_a_service_with_failover() {
    for (keys, settings, is_pinned, has_host_data) in [
        ("failover: true", "scale: 1", false, false),
        ("failover: false", "scale: 1", true, false),
        ("failover: true", "volumes: ['files:/a']", true, false),
        ("failover: true", "scale: 1, volumes: ['./db:/a']", true, false),
        ("failover: true, shared: /a", "scale: 1, volumes: ['files:/a/']", false, false),
        ("shared: /a", "scale: 1, volumes: ['files:/a']", true, false),
        ("disposable: /a", "volumes: [{type: volume, source: files, target: /a}]", false, false),
        ("shared: /a", "volumes: ['/mnt/a:/a']", false, false),
        ("shared: /a", "volumes: ['/mnt/a:/a', '/mnt/b:/b']", false, true),
    ] {
        let web = &stack(keys, settings).expect(keys).services["web"];
        assert_eq!(
            (web.one_replica, web.host_data),
            (is_pinned, has_host_data),
            "{keys} {settings}"
        );
    }
}
