//! No record has a credential from a label.

use api::types::Dialect;
use compose::{Document, Stack, read_document};
use serde_json::json;

use super::restrictions::{cluster_errors, file, live_network, try_read};

const USERS: &str = "traefik.http.middlewares.a.basicauth.users=me:s3";

fn records(stack: &Stack) -> String {
    serde_json::to_string(&stack.to_request()).expect("serializable")
}

#[test]
fn a_credential_stays_on_the_containers_and_out_of_records() {
    for label in [
        "db.password=s3",
        "app.API_KEY=s3",
        "backup.url=postgres://me:s3@db/app",
        "backup.command=dump -p${DB_PASSWORD}",
    ] {
        let key = label.split('=').next().expect("a key");
        for keys in [
            format!("labels: ['{label}']"),
            format!("deploy: {{labels: ['{label}']}}"),
            format!("labels: ['{label}'], deploy: {{labels: ['{key}=true']}}"),
        ] {
            for dialect in [Dialect::Compose, Dialect::Swarm] {
                let stack = try_read(dialect, &[&file(&keys, "")]).expect(label);
                let document = &stack.startup.document;
                assert!(document.to_yaml().contains("s3"), "{keys}");
                let saved = read_document(document, "p", dialect).expect(label);
                for records in [records(&stack), records(&saved)] {
                    assert!(!records.contains("s3"), "{keys}: {records}");
                }
            }
        }
    }
}

#[test]
fn a_credential_that_records_would_need_is_refused_without_its_value() {
    let label = |label: &str| format!("labels: ['{label}']");
    for text in [
        file(&label(USERS), "x-overlayd: {discovery: true}"),
        file(&label("traefik.http.middlewares.a.plugin.jwt.secret=s3"), ""),
        file(&label("caddy.basic_auth.me=$$2a$$14$$s3"), ""),
        file(&label("caddy.tls.dns=provider ${DB_PASSWORD}"), ""),
        file(&label("homepage.widgets[0].key=s3"), ""),
        file(&label("overlayd.token=s3"), ""),
        file(&label("gatus.token=s3"), "x-overlayd: {discovery_labels: [gatus.]}"),
        file("", &label("db.password=s3")),
    ] {
        for dialect in [Dialect::Compose, Dialect::Swarm] {
            let error = try_read(dialect, &[&text]).expect_err(&text);
            assert!(error.contains("looks like a credential") && !error.contains("s3"), "{error}");
        }
    }
    let text = file(&label("gatus.token=s3"), "external: true");
    let stack = try_read(Dialect::Compose, &[&text]).expect("valid");
    assert_eq!(cluster_errors(&stack, &json!({})), "");
    let errors = cluster_errors(&stack, &json!({"discovery_labels": ["gatus."]}));
    assert!(errors.contains("looks like a credential"), "{errors}");
}

#[test]
fn other_labels_are_recorded() {
    for label in [
        "backup.url=https://host:8080/@me",
        "needs.password=true",
        "traefik.http.middlewares.a.basicauth.usersfile=/users",
        "traefik.http.middlewares.a.plugin.jwt.secret=/run/secrets/jwt",
        "traefik.http.routers.token.rule=Host(`${SECRET_DOMAIN}`)",
        "homepage.widget.key={{HOMEPAGE_VAR_KEY}}",
        "caddy.basicauth=/admin/*",
        "traefik.http.middlewares.a.basicauth.usersfile=${HTPASSWD}",
        "traefik.http.routers.a.middlewares=${BASIC_AUTH}",
        "caddy.header_up.Authorization={http.request.header.Authorization}",
        "traefik.http.middlewares.a.plugin.oidc.clientsecret=$${CLIENT_SECRET}",
        "caddy.header_up.Authorization=Bearer {env.TOKEN}",
    ] {
        let stack = try_read(Dialect::Compose, &[&file(&format!("labels: ['{label}']"), "")]);
        assert_eq!(stack.expect(label).services["web"].labels.len(), 1, "{label}");
    }
}

#[test]
fn a_file_can_stop_showing_a_credential_in_one_deployment() {
    let errors = |network: &str| {
        let text = file("labels: [gatus.token=s3]", &format!("name: default, {network}"));
        let stack = try_read(Dialect::Compose, &[&text]).expect("valid");
        cluster_errors(&stack, &json!({"discovery": true, "discovery_labels": ["gatus."]}))
    };
    assert!(errors("").contains("looks like a credential"));
    assert_eq!(errors("x-overlayd: {discovery_labels: []}"), "");
}

#[test]
fn a_label_that_only_equals_a_password_is_recorded() {
    let text = file("labels: {homepage.name: s3, backup: '${DB_PASSWORD}'}", "");
    for dialect in [Dialect::Compose, Dialect::Swarm] {
        let stack = try_read(dialect, &[&text]).expect("valid");
        assert_eq!(Vec::from_iter(stack.services["web"].labels.keys()), ["homepage.name"]);
    }
}

#[test]
fn compose_files_may_have_traefiks_users_without_discovery() {
    for network in ["name: default", "external: true"] {
        let text = file(&format!("labels: ['{USERS}']"), network);
        assert!(try_read(Dialect::Swarm, &[&text]).is_err());
        let stack = try_read(Dialect::Compose, &[&text]).expect("valid");
        let saved = read_document(&stack.startup.document, "p", Dialect::Compose).expect("valid");
        assert!(!records(&stack).contains("s3") && !records(&saved).contains("s3"));
        assert_eq!(cluster_errors(&stack, &json!({})), "");
        assert!(cluster_errors(&stack, &json!({"discovery": true})).contains("file provider"));
    }
}

#[test]
fn a_release_of_0_5_0_records_its_users_only_for_discovery() {
    let text = file(&format!("labels: ['{USERS}']"), "external: true");
    let document = try_read(Dialect::Compose, &[&text]).expect("valid").startup.document;
    let unmarked = json!(document).to_string().replace("x-secret-labels", "x-other");
    let document: Document = serde_json::from_str(&unmarked).expect("a document");
    for discovery in [true, false] {
        let mut saved = read_document(&document, "p", Dialect::Compose).expect("valid");
        assert!(saved.records_user_lists());
        let mut request = saved.to_request();
        saved.withhold_user_lists(&mut request, &[live_network(&json!({"discovery": discovery}))]);
        assert_eq!(json!(request).to_string().contains("s3"), discovery);
        let key = USERS.split('=').next().expect("a key");
        assert_eq!(saved.withholds_label(key), !discovery);
        let mut services = saved.startup.credential_labels.keys();
        assert!(services.all(|service| saved.services.contains_key(service)));
    }
}

#[test]
fn a_release_of_0_5_0_records_no_credential_of_a_network() {
    let text = file("", "labels: [db.other=s3]");
    let document = try_read(Dialect::Compose, &[&text]).expect("valid").startup.document;
    let older = json!(document).to_string().replace("db.other", "db.password");
    let document: Document = serde_json::from_str(&older).expect("a document");
    let saved = read_document(&document, "p", Dialect::Compose).expect("valid");
    assert!(!records(&saved).contains("s3") && saved.withholds_label("db.password"));
}
